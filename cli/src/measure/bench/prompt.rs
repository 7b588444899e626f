//! Generates prompts like a coding agent's: source files with notes, and a task.

use serde_json::{Value, json};

const NOUNS: [&str; 16] = [
    "order", "invoice", "account", "shipment", "session", "ticket", "payment", "report", "customer",
    "product", "message", "device", "booking", "contract", "refund", "coupon",
];
const FIELDS: [&str; 8] = ["total", "weight", "score", "age", "priority", "size", "balance", "retries"];
const VERBS: [&str; 8] = ["merge", "rank", "filter", "archive", "check", "export", "group", "settle"];
/// In these texts `@n` and `@m` stand for nouns, `@f` for a field, `@v` for a verb and `@d` for a number.
const NOTES: [&str; 4] = [
    "The nightly job has to @v every @n before the @m service starts. It became slow when the @f passed @d.",
    "A user reported that the @f of their @n was wrong after a retry. Nothing in the @m log explains it.",
    "We agreed to @v each @m only once. Older clients still send a @n without its @f, about @d times a day.",
    "Keep the public names here, because the @m importer calls them. The limit of @d for the @f is a guess.",
];
const CODE: [&str; 4] = [
    "def @v_@ns(@ns, limit=@d):\n    result = []\n    for @n in @ns:\n        if @n.@f > limit:\n            \
     log.warning(\"skipping %s\", @n.id)\n            continue\n        result.append(@n.@m)\n    return result",
    "class @n_index:\n    def __init__(self):\n        self.by_@m = {}\n\n    def @v(self, @n):\n        \
     known = self.by_@m.setdefault(@n.@m_id, [])\n        known.append(@n.@f)\n        return sum(known[-@d:])",
    "async def @v_@m(db, @n_id):\n    row = await db.fetch_one(\"SELECT @f FROM @ns WHERE id = ?\", @n_id)\n    \
     if row is None:\n        raise KeyError(f\"no @n {@n_id}\")\n    return {\"@f\": row[0] / @d}",
    "def test_@v_keeps_the_@f():\n    @n = make_@n(@f=@d)\n    @m = @v(@n, strict=True)\n    \
     assert @m.@f == @d\n    assert not @m.errors",
];
/// The file to rewrite. Unlike the generated ones it repeats no line, as most files do not.
const FILE: &str = r#"def summarize(rows: list[dict], cutoff: date, currency: str = "EUR") -> Summary:
    if not rows:
        raise ValueError(f"nothing to summarize before {cutoff:%Y-%m-%d}")
    due = [row for row in rows if date.fromisoformat(row["due"]) <= cutoff]
    by_customer: dict[str, Decimal] = defaultdict(Decimal)
    for entry in due:
        rate = exchange_rate(entry.get("currency", currency), currency, on=cutoff)
        amount = (Decimal(entry["cents"]) / 100 * rate).quantize(Decimal("0.01"))
        by_customer[entry["customer"].strip().lower()] += amount
    share = len(due) / len(rows)
    if share > 0.5:
        logging.warning("%.0f%% of all invoices are overdue", 100 * share)
    largest = sorted(by_customer.items(), key=lambda pair: pair[1], reverse=True)[:10]
    lines = [f"{name.title():<30} {value:>12,.2f} {currency}" for name, value in largest]
    oldest = min((item["due"] for item in due), default=None)
    regions = Counter(record.get("region", "unknown") for record in rows)
    with open(REPORTS / f"overdue-{cutoff.isoformat()}.txt", "w", encoding="utf-8") as out:
        out.write("\n".join(lines) + "\n")
    return Summary(total=sum(by_customer.values()), oldest=oldest, regions=dict(regions))
"#;
/// Longest answer that ends within [`FILE`].
pub(super) const MAX_REWRITE_TOKENS: u32 = 256;
/// Bytes of the file for each token of the answer; code has three to four.
const FILE_BYTES_PER_TOKEN: usize = 5;
/// Counts after which a length is close enough for any tokenizer.
const FITTING_STEPS: usize = 5;
/// Bounds the text for a tokenizer that drops most of it.
const MAX_BYTES_PER_TOKEN: usize = 8;

/// The user's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    /// New text. Each stream has its own number, so that their answers differ.
    Review(u32),
    /// A copy of a file with one change.
    Rewrite,
}

impl Task {
    /// The message for an answer of so many tokens.
    pub(super) fn text(self, tokens: u32) -> String {
        match self {
            Self::Review(stream) => {
                let noun = NOUNS[stream as usize % NOUNS.len()];
                format!(
                    "Task {stream}: review the {noun} code at length, then rewrite it with type hints and tests."
                )
            }
            Self::Rewrite => {
                let mut file = String::new();
                for line in FILE.split_inclusive('\n') {
                    if file.len() < tokens as usize * FILE_BYTES_PER_TOKEN {
                        file.push_str(line);
                    }
                }
                format!("Rename `rows` to `invoices`. Answer only with the whole file.\n```python\n{file}```")
            }
        }
    }
}

/// A system prompt that its streams share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Prompt(String);

impl Prompt {
    /// Prompts with different `session`s differ in their first line, so that no cache has one from another.
    pub(super) fn new(session: u64, bytes: usize) -> Self {
        let mut text =
            format!("Session {:09}. You are a coding agent. The project:\n", session % 1_000_000_000);
        let length = text.len() + bytes;
        let mut state = 1_u64;
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % bound
        };
        while text.len() < length {
            let (note, code) = (NOTES[below(NOTES.len())], CODE[below(CODE.len())]);
            let file = format!("\n## @m/@v_@n.py\n{note}\n```python\n{code}\n```\n")
                .replace("@n", NOUNS[below(NOUNS.len())])
                .replace("@m", NOUNS[below(NOUNS.len())])
                .replace("@f", FIELDS[below(FIELDS.len())])
                .replace("@v", VERBS[below(VERBS.len())])
                .replace("@d", &(2 + below(998)).to_string());
            text.push_str(&file);
        }
        text.truncate(length);
        Self(text)
    }

    pub(super) fn system(&self) -> &str {
        &self.0
    }

    pub(super) fn messages(&self, task: &str) -> Value {
        json!([{ "role": "system", "content": self.0 }, { "role": "user", "content": task }])
    }
}

/// Finds the `bytes` of a prompt with about so many tokens, template and task included.
pub(super) fn fit(
    tokens: u32,
    mut count: impl FnMut(&Prompt) -> anyhow::Result<u32>,
) -> anyhow::Result<usize> {
    let fixed = count(&Prompt::new(0, 0))?;
    let wanted = tokens.saturating_sub(fixed) as usize;
    let mut bytes = 3 * wanted;
    for _ in 0..FITTING_STEPS {
        let found = count(&Prompt::new(0, bytes))?.saturating_sub(fixed) as usize;
        bytes = (bytes * wanted / found.max(1)).min(MAX_BYTES_PER_TOKEN * wanted);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_share_everything_but_the_first_line() {
        let (one, other) = (Prompt::new(1, 5000), Prompt::new(2, 5000));
        let (one, other) = (one.system().split_once('\n'), other.system().split_once('\n'));
        let (one, other) = (one.unwrap(), other.unwrap());
        assert_ne!(one.0, other.0);
        assert_eq!((one.1, one.1.len()), (other.1, 5000));
        assert!(!one.1.contains('@'), "{}", one.1);
    }

    #[test]
    fn the_file_to_rewrite_outlasts_the_answer_and_has_whole_lines() {
        assert!(FILE.len() >= 4 * MAX_REWRITE_TOKENS as usize);
        assert!(Task::Rewrite.text(MAX_REWRITE_TOKENS).contains(FILE));
        let short = Task::Rewrite.text(8);
        assert!(short.ends_with("-> Summary:\n```"), "{short}");
    }

    #[test]
    fn prompts_fit_their_length_within_two_percent() {
        let count = |prompt: &Prompt| 40 + prompt.system().split([' ', '_', '.']).count() as u32;
        for tokens in [1000, 13_000] {
            let bytes = fit(tokens, |prompt| Ok(count(prompt))).unwrap();
            let found = count(&Prompt::new(7, bytes));
            assert!(found.abs_diff(tokens) <= tokens / 50, "{found}");
        }
        assert_eq!(fit(10, |prompt| Ok(count(prompt))).unwrap(), 0);
    }
}
