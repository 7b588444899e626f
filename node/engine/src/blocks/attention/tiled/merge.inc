// Joins the spans of one row. Each has its sums, its highest score and its total weight, all relative to that score.
const int heads = sums_shape[0];
const int tokens = sums_shape[1];
const int spans = sums_shape[2];
const int width = sums_shape[3];
const int token = GRID_INDEX(y);
const int head = GRID_INDEX(z);
const int first = (head * tokens + token) * spans;

float highest = norms[2 * first];
for (int at = first + 1; at < first + spans; at++) highest = max(highest, norms[2 * at]);
float sum = 0.0f;
float total = 0.0f;
for (int at = first; at < first + spans; at++) {
  const float weight = fast::exp2(norms[2 * at] - highest);
  sum += weight * sums[at * width + GRID_INDEX(x)];
  total += weight * norms[2 * at + 1];
}
attended[(token * heads + head) * width + GRID_INDEX(x)] = T(sum / total);
