//! Submits batch jobs, and checks who reaches them and how they end.

use pomona_tests::batches::{self, Client, custom_id, has_ended, id_of};
use pomona_tests::model_folder::CONTEXT;
use serde_json::{Value, json};

use crate::chats;
use crate::engine::Engine;
use crate::expected::{Expected, Job};
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{MODELS, Step, key_name};
use crate::world::{NO_KEY, World};

const LINES: usize = 48;
/// The line whose prompt exceeds the model's context: the only one that may fail.
const FAULTY_LINE: usize = 7;

/// Short lines give early results, and a few long ones keep the job running for some seconds at little cost.
fn max_tokens(line: usize) -> usize {
    if line.is_multiple_of(4) { 2 + 2 * line } else { 2 + line % 7 }
}

/// Submits the newest job of `expected`.
pub(crate) fn submit(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let job = expected.jobs[&world.job_ids.len()];
    let input = batches::input((0..LINES).map(|line| {
        let length = if line == FAULTY_LINE { CONTEXT + 1 } else { line + 1 };
        chats::body(job.model, &"x".repeat(length), max_tokens(line))
    }));
    let endpoint = step.choose(&world.endpoints(expected, &[job.machine])).unwrap();
    let client = endpoint.client(world.secret(expected, job.key));
    let id_in = |(status, answer): (u16, Value)| match status {
        200 => Ok(id_of(&answer)),
        _ => Err(format!("{endpoint} answers {status}: {answer}")),
    };
    let file = wait_for("an upload is accepted", || id_in(client.try_upload(input.as_bytes())))?;
    let id = wait_for("a job is accepted", || id_in(client.try_create(&file)))?;
    let key = job.key.map_or("no key".to_owned(), key_name);
    let event = format!("{id} for {} starts at {endpoint}, with {key}", MODELS[job.model]);
    world.note(job.machine, &event);
    world.job_ids.push(id);
    Ok(())
}

/// A key reaches its jobs at every endpoint of the team. A job without a key is visible only on its machine.
pub(crate) fn are_reachable(world: &World, expected: &Expected) -> Outcome {
    for endpoint in world.endpoints(expected, &expected.team()) {
        let get = |key: &str, path: &str, wanted: u16| {
            let (status, answer) = endpoint.client(key).call("GET", path, &Value::Null);
            if status != wanted {
                return Err(format!("{endpoint} answers {status} for {path}: {answer}"));
            }
            Ok(())
        };
        wait_for("every endpoint reaches a coordinator", || {
            get(NO_KEY, &format!("/v1/batches/batch_{:032x}", 1), 404)
        })?;
        for (&number, job) in &expected.jobs {
            let path = format!("/v1/batches/{}", world.job_ids[number]);
            let key = world.secret(expected, job.key);
            if job.key.is_some() || job.machine == endpoint.machine {
                wait_for("every job is reachable by its owner", || get(key, &path, 200))?;
            } else {
                wait_for("a job is hidden from others", || get(key, &path, 404))?;
            }
        }
    }
    Ok(())
}

pub(crate) fn end_whole(world: &World, expected: &Expected) -> Outcome {
    for (&number, job) in &expected.jobs {
        let endpoint = world.endpoints(expected, &[job.machine])[0];
        let client = endpoint.client(world.secret(expected, job.key));
        let batch = wait_for("every job ends", || {
            let batch = client.batch(&world.job_ids[number]);
            if has_ended(&batch) { Ok(batch) } else { Err(batch.to_string()) }
        })?;
        let download = |file: &str| wait_for("results can be downloaded", || lines_of(client, &batch[file]));
        check_results(world.engine, job, &batch, &download("output_file_id")?, &download("error_file_id")?)?;
    }
    Ok(())
}

fn lines_of(client: Client<'_>, file: &Value) -> Result<Vec<Value>, String> {
    let Some(id) = file.as_str() else {
        return Ok(Vec::new());
    };
    let (status, bytes) = client.send("GET", &format!("/v1/files/{id}/content"), "application/json", &[]);
    let text = String::from_utf8_lossy(&bytes);
    if status != 200 {
        return Err(format!("{id} gives {status}: {text}"));
    }
    let lines = text.lines();
    lines
        .map(|line| serde_json::from_str::<Value>(line).map_err(|error| format!("{error}: {line}")))
        .collect()
}

fn check_results(engine: Engine, job: &Job, batch: &Value, answers: &[Value], errors: &[Value]) -> Outcome {
    let is_cancelled = job.is_cancelled && batch["status"] == "cancelled";
    if batch["status"] != "completed" && !is_cancelled {
        return fail("every job completes", batch.to_string());
    }
    let mut cancelled = 0;
    for line in 0..LINES {
        let id = custom_id(line);
        let results: Vec<_> =
            answers.iter().chain(errors).filter(|result| result["custom_id"] == id).collect();
        let [result] = results[..] else {
            let detail = format!("{id} has {} results in {batch}", results.len());
            return fail("each line has one result", detail);
        };
        let body = &result["response"]["body"];
        if let Some(text) = body["choices"][0]["message"]["content"].as_str() {
            if line == FAULTY_LINE || text.len() != max_tokens(line) || !engine.is_unbroken(text) {
                return fail("each line has its whole answer", result.to_string());
            }
        } else if is_cancelled && result["error"]["code"] == "batch_cancelled" {
            cancelled += 1;
        } else if line != FAULTY_LINE || body["error"]["code"] != "context_length_exceeded" {
            return fail("a line fails only for its own fault", result.to_string());
        }
    }
    // As in OpenAI's API, cancelled lines are in the error file but do not count as failed.
    let failed = errors.len().saturating_sub(cancelled);
    let total = answers.len() + errors.len();
    let counts = json!({ "total": total, "completed": answers.len(), "failed": failed });
    if total != LINES || batch["request_counts"] != counts {
        return fail("the counts match the files", format!("the files have {counts}: {batch}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::step::Kind;

    fn answer(line: usize, tokens: usize) -> Value {
        let text: String = (0..tokens).map(|token| char::from(72 + (7 * token % 50) as u8)).collect();
        let body = json!({ "choices": [{ "message": { "content": text } }] });
        json!({ "custom_id": custom_id(line), "response": { "body": body } })
    }

    fn error(line: usize) -> Value {
        let body = json!({ "error": { "code": "context_length_exceeded" } });
        json!({ "custom_id": custom_id(line), "response": { "body": body } })
    }

    /// The check that fails after this change of sound results.
    fn verdict(change: fn(&mut Value, &mut Vec<Value>)) -> Option<&'static str> {
        let mut expected = Expected::founded();
        expected.apply(&Step { kind: Kind::Submit, at: 0, subject: 0, variant: 0 });
        let counts = json!({ "total": LINES, "completed": LINES - 1, "failed": 1 });
        let mut batch = json!({ "status": "completed", "request_counts": counts });
        let lines = (0..LINES).filter(|&line| line != FAULTY_LINE);
        let mut answers: Vec<_> = lines.map(|line| answer(line, max_tokens(line))).collect();
        change(&mut batch, &mut answers);
        let checked =
            check_results(Engine::Echo, &expected.jobs[&0], &batch, &answers, &[error(FAULTY_LINE)]);
        checked.err().map(|failure| failure.check)
    }

    #[test]
    fn wrong_results_are_noticed() {
        assert_eq!(verdict(|_, _| ()), None);
        let repeated = verdict(|_, answers| answers.push(answer(0, 2)));
        assert_eq!(repeated, Some("each line has one result"));
        let lost = verdict(|_, answers| answers.truncate(3));
        assert_eq!(lost, Some("each line has one result"));
        let shortened = verdict(|_, answers| answers[4] = answer(4, 3));
        assert_eq!(shortened, Some("each line has its whole answer"));
        let failed = verdict(|_, answers| answers[0] = error(0));
        assert_eq!(failed, Some("a line fails only for its own fault"));
        let miscounted = verdict(|batch, _| batch["request_counts"]["completed"] = json!(3));
        assert_eq!(miscounted, Some("the counts match the files"));
    }
}
