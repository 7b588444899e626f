// The evaluations that the host has submitted and not yet waited for. Like Metal's queue, it runs them in order.
#pragma once

#include <deque>
#include <memory>
#include <unordered_set>

#include "mlx/array.h"

namespace mlx::core {

class WorkQueue {
 public:
  bool is_empty() const { return evaluations_.empty(); }

  double seconds() const {
    double sum = 0;
    for (const Evaluation& evaluation : evaluations_) sum += evaluation.seconds;
    return sum;
  }

  void push(double seconds) { evaluations_.push_back({seconds, {}}); }

  // Records an array that is ready when the last evaluation ends.
  void add_result(const array& result) {
    if (!is_empty()) evaluations_.back().results.insert(result.data_shared_ptr());
  }

  // Ends the evaluation that computes an array, and all earlier ones.
  void wait_for(const array& result) {
    for (size_t count = evaluations_.size(); count > 0; count--) {
      if (!evaluations_[count - 1].results.contains(result.data_shared_ptr())) continue;
      evaluations_.erase(evaluations_.begin(), evaluations_.begin() + count);
      return;
    }
  }

  void wait_for_all() { evaluations_.clear(); }

 private:
  struct Evaluation {
    double seconds;
    // An array's id would not do: it is an address, which a later array may get.
    std::unordered_set<std::shared_ptr<allocator::Data>> results;
  };

  std::deque<Evaluation> evaluations_;
};

}  // namespace mlx::core
