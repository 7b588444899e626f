use pomona_common::ModelDigests;

use super::*;

const ABSENCE: Option<Obstacle> = Some(Obstacle::Absence);
const DAY_S: u64 = 24 * 3600;

/// A book with one ordered copy, at second 0.
struct Book {
    book: OrderBook,
    record: ModelRecord,
    start: Instant,
}

impl Book {
    fn new() -> Self {
        let record = ModelRecord {
            name: "coder".parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: 20 << 30,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: 0,
        };
        let mut book = Self { book: OrderBook::default(), record, start: Instant::now() };

        book.connect(0);
        assert_eq!(book.wanted(0), ["order"]);
        book
    }

    fn connect(&mut self, second: u64) -> bool {
        self.book.follow_session(self.start + Duration::from_secs(second))
    }

    fn wanted(&mut self, second: u64) -> Vec<&'static str> {
        let sources = Sources { holders: [NodeId::from_bits(1)].into(), direct: Vec::new() };
        let now = self.start + Duration::from_secs(second);
        kinds(&self.book.update(vec![(&self.record, sources)], |_| None, now))
    }

    fn unwanted(&mut self, second: u64, obstacle: Option<Obstacle>) -> Vec<&'static str> {
        kinds(&self.book.update(Vec::new(), |_| obstacle, self.start + Duration::from_secs(second)))
    }
}

fn kinds(messages: &[CoordinatorMessage]) -> Vec<&'static str> {
    let kind = |message: &CoordinatorMessage| match message {
        CoordinatorMessage::Fetch { sources, .. } if sources.is_empty() => "cancel",
        _ => "order",
    };
    messages.iter().map(kind).collect()
}

#[test]
fn an_unwanted_copy_is_cancelled_at_once_and_only_once() {
    let mut book = Book::new();
    assert!(book.wanted(1).is_empty());

    assert_eq!(book.unwanted(2, None), ["cancel"]);
    assert!(book.unwanted(3, None).is_empty());
    assert_eq!(book.wanted(4), ["order"]);
}

#[test]
fn a_sleeping_source_cancels_nothing_and_its_return_repeats_the_order() {
    let mut book = Book::new();
    for second in [1, 60, 8 * 3600] {
        assert!(book.unwanted(second, ABSENCE).is_empty());
    }

    assert!(book.unwanted(8 * 3600 + 5, None).is_empty(), "the planner has not run yet");
    assert_eq!(book.wanted(8 * 3600 + 6), ["order"]);
}

#[test]
fn a_copy_that_nobody_wants_after_an_outage_is_cancelled() {
    let mut book = Book::new();
    book.connect(120);

    assert!(book.unwanted(121, None).is_empty());
    assert_eq!(book.unwanted(140, None), ["cancel"]);
}

#[test]
fn a_removed_or_private_model_and_a_day_of_absence_end_the_wait() {
    let mut book = Book::new();
    book.unwanted(1, ABSENCE);
    assert_eq!(book.unwanted(2, Some(Obstacle::Final)), ["cancel"]);

    let mut book = Book::new();
    book.unwanted(1, ABSENCE);
    book.book.withdraw(&book.record.name);
    assert_eq!(book.unwanted(2, ABSENCE), ["cancel"]);

    let mut book = Book::new();
    book.unwanted(1, ABSENCE);
    assert!(book.unwanted(DAY_S, ABSENCE).is_empty());
    assert_eq!(book.unwanted(DAY_S + 1, ABSENCE), ["cancel"]);
}

#[test]
fn only_a_cancellation_that_may_be_lost_is_repeated_in_the_next_session() {
    for (last_second, expected) in [(10, vec!["cancel"]), (60, vec![])] {
        let mut book = Book::new();
        book.unwanted(1, None);
        book.unwanted(last_second, None);

        assert!(book.connect(600) && !book.connect(0), "the old session is ignored");
        assert_eq!(book.unwanted(600, None), expected);
    }
}
