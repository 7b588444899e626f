//! Chooses the rows of a job: the first ones for a trial, or those of an earlier run's answers that have an error.

use anyhow::Context;

use super::layout::CUT_MARK;
use super::object::Object;

const NO_ANSWERS: &str = "--failed takes a file of answers that `pomona batch run` wrote";

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Selection {
    /// Requests to send at most.
    pub(super) limit: Option<u64>,
    /// Whether the file has answers, of which only those with an error are asked for again.
    pub(super) only_failed: bool,
}

impl Selection {
    pub(super) fn has_room(self, requests: u64) -> bool {
        self.limit.is_none_or(|limit| requests < limit)
    }
}

/// The position of the first of the `added` columns in an earlier run's header. Columns may have been appended since.
pub(super) fn answer_columns(header: &[String], added: &[String]) -> anyhow::Result<usize> {
    position(header, added).with_context(|| {
        let columns = pomona_report::document::printable(&added.join(", "));
        format!("it lacks the columns {columns}, side by side and in this order. {NO_ANSWERS}, and the --schema of that run")
    })
}

/// The position of the [`CUT_MARK`] that the run with these answers has written.
pub(super) fn cut_column(header: &[String], answer_column: usize) -> Option<usize> {
    position(header, &[CUT_MARK.to_owned()]).filter(|column| *column > answer_column)
}

/// A line of an earlier run without its answer, and the error that it had.
pub(super) fn split_answer(object: &Object<'_>) -> anyhow::Result<(String, String)> {
    // Tools sort an object's members.
    let [answer, error] = ["answer", "error"].map(|name| position(&object.names, &[name.to_owned()]));
    let (answer, error) =
        answer.zip(error).with_context(|| format!("it lacks the members answer, error. {NO_ANSWERS}"))?;
    // A member of the user's own may have that name.
    let is_mark = |cut: &usize| *cut > answer && matches!(object.text(*cut).as_deref(), Ok("true" | "false"));
    let cut = position(&object.names, &[CUT_MARK.to_owned()]).filter(is_mark);
    let added = Vec::from_iter([answer, error].into_iter().chain(cut));
    Ok((object.without(&added), object.text(error)?))
}

/// The latest run's are the last. A name that was taken got a number, as in `error_2`.
fn position(names: &[String], added: &[String]) -> Option<usize> {
    let is_named = |(name, added): (&String, &String)| {
        let rest = name.strip_prefix(added.as_str());
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.strip_prefix('_').is_some_and(|number| number.parse::<u32>().is_ok())
        })
    };
    names.windows(added.len()).rposition(|window| window.iter().zip(added).all(is_named))
}

/// The name of the file that answers were written for: `rows.csv` of `rows.answers-2.csv`.
pub(super) fn input_name(answers: &str) -> String {
    match answers.rsplit_once(".answers") {
        Some((stem, rest)) => {
            format!("{stem}{}", rest.trim_start_matches(|sign: char| sign == '-' || sign.is_ascii_digit()))
        }
        None => answers.to_owned(),
    }
}
