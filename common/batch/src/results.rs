//! Writes the results of a job in OpenAI's or Anthropic's format.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, Write};

use pomona_common::BatchId;
use serde_json::json;

use crate::json::single_line;
use crate::request::RequestReader;
use crate::segment::{StoredLine, scan};

/// Decides what requests without a finished line become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Results are missing only if a segment was lost.
    Completed,
    Cancelled,
    Expired,
}

/// Writers, which should be buffered.
pub enum ResultFiles<'a> {
    OpenAi { output: &'a mut dyn Write, errors: &'a mut dyn Write },
    Anthropic(&'a mut dyn Write),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResultCounts {
    pub succeeded: u32,
    pub failed: u32,
    pub unfinished: u32,
}

const LOST: &str = "the batch lost some of its results, and has none for this request; send it again";

/// Writes one line for each request, in input order. Equal arguments give equal bytes, so a new leader can repeat it.
pub fn write_results<R: Read + Seek>(
    job: BatchId,
    input: &mut dyn Read,
    segments: &mut [R],
    ending: Ending,
    mut files: ResultFiles<'_>,
) -> io::Result<ResultCounts> {
    let mut finished = BTreeMap::new();
    for (position, segment) in segments.iter_mut().enumerate() {
        for line in scan(segment)? {
            finished.entry(line.index).or_insert((position, line));
        }
    }
    let mut requests = RequestReader::new(input);
    let (mut counts, mut index) = (ResultCounts::default(), 0u32);
    while let Some(request) = requests.next_request()? {
        let custom_id = serde_json::to_string(&request.custom_id)?;
        let ids = Ids { custom: &single_line(&custom_id), own: &format!("{job}{index:05x}") };
        match finished.get(&index) {
            Some((position, line)) => {
                counts.succeeded += u32::from(line.succeeded());
                counts.failed += u32::from(!line.succeeded());
                files.write_finished(ids, line, &mut segments[*position])?;
            }
            None => {
                counts.unfinished += 1;
                files.write_unfinished(ids, ending)?;
            }
        }
        index += 1;
    }
    Ok(counts)
}

#[derive(Clone, Copy)]
struct Ids<'a> {
    /// As a JSON string.
    custom: &'a str,
    /// Unique among all jobs, without a prefix.
    own: &'a str,
}

impl ResultFiles<'_> {
    fn write_finished<R: Read + Seek>(
        &mut self,
        ids: Ids<'_>,
        line: &StoredLine,
        segment: &mut R,
    ) -> io::Result<()> {
        let Ids { custom, own } = ids;
        match self {
            Self::OpenAi { output, errors } => {
                let file = if line.succeeded() { output } else { errors };
                let status = line.status;
                write!(file, r#"{{"id":"batch_req_{own}","custom_id":{custom},"response":"#)?;
                write!(file, r#"{{"status_code":{status},"request_id":"req_{own}","body":"#)?;
                line.copy_body(segment, &mut **file)?;
                file.write_all(b"},\"error\":null}\n")
            }
            Self::Anthropic(file) => {
                let (kind, member) =
                    if line.succeeded() { ("succeeded", "message") } else { ("errored", "error") };
                write!(file, r#"{{"custom_id":{custom},"result":{{"type":"{kind}","{member}":"#)?;
                line.copy_body(segment, &mut **file)?;
                file.write_all(b"}}\n")
            }
        }
    }

    fn write_unfinished(&mut self, ids: Ids<'_>, ending: Ending) -> io::Result<()> {
        let Ids { custom, own } = ids;
        match self {
            Self::OpenAi { errors, .. } => {
                let (code, message) = match ending {
                    Ending::Completed => ("result_lost", LOST),
                    Ending::Cancelled => {
                        ("batch_cancelled", "the batch was cancelled before this request finished")
                    }
                    Ending::Expired => ("batch_expired", "the batch expired before this request finished"),
                };
                let error = json!({ "code": code, "message": message });
                writeln!(
                    errors,
                    r#"{{"id":"batch_req_{own}","custom_id":{custom},"response":null,"error":{error}}}"#
                )
            }
            Self::Anthropic(file) => {
                let result = match ending {
                    Ending::Completed => json!({
                        "type": "errored",
                        "error": { "type": "error", "error": { "type": "api_error", "message": LOST } },
                    }),
                    Ending::Cancelled => json!({ "type": "canceled" }),
                    Ending::Expired => json!({ "type": "expired" }),
                };
                writeln!(file, r#"{{"custom_id":{custom},"result":{result}}}"#)
            }
        }
    }
}

#[cfg(test)]
mod tests;
