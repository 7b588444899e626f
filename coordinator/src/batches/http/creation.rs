//! Creates jobs. Every line is validated first, on the blocking pool.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use pomona_api::{check_line, fields};
use pomona_batch::{Check, Fault, Request, Summary};
use pomona_clocks::latest_s;
use pomona_common::failure::InvalidCode;
use pomona_common::{BatchEndpoint, BlobDigest, BlobRef, Failure, KeyId, ModelName, limits};
use pomona_decide::{BatchCommand, ClusterState, FilePurpose, JobError, JobSpec, NewJob};

use super::call::Call;
use super::error::Error;
use super::parameters::{BatchRequest, DEFAULT_WINDOW_S};
use super::repeats::Attempt;
use super::upload::{self, SizeLimit};
use super::{files, jobs};
use crate::endpoint::backend::CoordinatorBackend;
use crate::random;

const PARAMETERS_LIMIT: SizeLimit = SizeLimit {
    bytes: limits::JOB_PARAMETERS_BYTES,
    remedy: "upload the requests to /v1/files, and send only the file's id here",
};
const MESSAGES_LIMIT: SizeLimit =
    SizeLimit { bytes: limits::JOB_MESSAGES_BYTES, remedy: "split the requests into several batches" };

/// What the validation of an input has found.
struct ValidInput {
    lines: u32,
    /// `None` unless all lines name the same model.
    model: Option<ModelName>,
}

/// `POST /v1/batches`. Invalid lines give a job that has failed.
pub(super) async fn from_file(call: &Call, body: Body) -> Result<Response, Error> {
    PARAMETERS_LIMIT.check(upload::announced_bytes(&call.headers)?)?;
    let mut bytes = Vec::new();
    upload::read_body(body, PARAMETERS_LIMIT, &mut bytes).await?;
    let request = BatchRequest::parse(&bytes)?;
    let mut spec = JobSpec {
        metadata: request.metadata,
        output_expires_after_s: request.output_expires_after_s,
        ..new_spec(call, request.endpoint, request.window_s)
    };
    if let Some(why) = spec.problem() {
        return Err(Failure::invalid("metadata", InvalidCode::InvalidValue, why).into());
    }
    let state = call.current().await?;
    let found = files::lookup(call, &state, &request.input_file_id);
    let (file_id, file) = found.map_err(|error| error.with_parameter("input_file_id"))?;
    if file.purpose != FilePurpose::Batch {
        return Err(fields::out_of_range("input_file_id", "a file with the purpose `batch`").into());
    }
    spec.input_file = Some(file_id);
    // The file may be from before its machine became a coordinator.
    spec.owner = file.owner;
    let attempt = new_attempt(call, &spec, file.blob.digest)?;
    if let Some(response) = respond_if_created(call, &state, attempt, &spec) {
        return response;
    }
    if let Some(why) = state.batches.refuses_job(spec.owner, 0) {
        return Err(Error::refused(why));
    }
    let mut input = call.service.blobs.open(&file.blob).await?;
    let (backend, key, endpoint) = (call.service.backend.clone(), call.owner.key(), spec.endpoint);
    let validation = call.run_validation(move || {
        check_lines(
            &backend,
            key,
            |_| false,
            |check| pomona_batch::validate(&mut input, Some(endpoint), check),
        )
    });
    let input = match validation.await? {
        Ok(valid) => {
            (spec.lines, spec.model) = (valid.lines, valid.model);
            Ok(file.blob)
        }
        Err(faults) => Err(faults.into_iter().take(limits::JOB_ERRORS).map(job_error).collect()),
    };
    submit(call, attempt, spec, input).await
}

/// `POST /v1/messages/batches`. As at Anthropic, a request with invalid parameters gets an error as its result. Only a
/// malformed request, an unknown or forbidden model, or a batch without any valid request refuses the whole batch.
pub(super) async fn from_body(call: &Call, body: Body) -> Result<Response, Error> {
    MESSAGES_LIMIT.check(upload::announced_bytes(&call.headers)?)?;
    let state = call.current().await?;
    if let Some(why) = state.batches.refuses_job(call.owner, 0) {
        return Err(Error::refused(why));
    }
    // The body goes to disk first, so that a slow sender holds up no validation.
    let (_permit, mut received) = call.begin_upload().await?;
    upload::read_body(body, MESSAGES_LIMIT, &mut received).await?;
    let mut converted = call.service.blobs.create()?;
    let (backend, key) = (call.service.backend.clone(), call.owner.key());
    let validation = call.run_validation(move || {
        let mut input = received.reader()?;
        let outcome = check_lines(&backend, key, fails_alone, |check| {
            pomona_batch::convert_anthropic(&mut input, &mut converted, check)
        })?;
        Ok(outcome.map(|valid| (valid, converted)))
    });
    let (valid, converted) = validation.await?.map_err(|faults| refusal(&faults))?;
    let committed = call.service.blobs.commit(converted).await?;
    let spec = JobSpec {
        lines: valid.lines,
        model: valid.model,
        ..new_spec(call, BatchEndpoint::Messages, DEFAULT_WINDOW_S)
    };
    let attempt = new_attempt(call, &spec, committed.blob().digest)?;
    submit(call, attempt, spec, Ok(committed.blob())).await
}

fn new_spec(call: &Call, endpoint: BatchEndpoint, window_s: u64) -> JobSpec {
    let created_s = latest_s();
    JobSpec {
        owner: call.owner,
        dialect: call.dialect,
        endpoint,
        input_file: None,
        lines: 0,
        model: None,
        metadata: BTreeMap::new(),
        created_s,
        expires_s: created_s + window_s,
        output_expires_after_s: None,
    }
}

fn new_attempt(call: &Call, spec: &JobSpec, input: BlobDigest) -> Result<Attempt, Error> {
    let bits = random().map_err(Error::internal)?;
    Ok(Attempt::new(&call.headers, spec, input, bits as u64))
}

fn respond_if_created(
    call: &Call,
    state: &ClusterState,
    attempt: Attempt,
    spec: &JobSpec,
) -> Option<Result<Response, Error>> {
    let id = attempt.created(&state.batches, spec)?;
    Some(jobs::respond(call, state, &id.public(spec.dialect)))
}

async fn submit(
    call: &Call,
    attempt: Attempt,
    spec: JobSpec,
    input: Result<BlobRef, Vec<JobError>>,
) -> Result<Response, Error> {
    // An earlier attempt may have been committed during the validation.
    let state = call.current().await?;
    if let Some(response) = respond_if_created(call, &state, attempt, &spec) {
        return response;
    }
    let id = attempt.id;
    call.propose(BatchCommand::CreateJob(NewJob { id, spec, input })).await?;
    jobs::respond(call, &call.known(), &id.public(call.dialect))
}

/// Whether a line with this status gets its error at once when it runs. A line with a forbidden or unknown model would wait.
fn fails_alone(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE)
}

/// Runs a reader of `pomona_batch` with the API's own checks of each line. Lines whose status `is_tolerated` pass, if any
/// other line is valid.
fn check_lines(
    backend: &CoordinatorBackend,
    key: Option<KeyId>,
    is_tolerated: fn(StatusCode) -> bool,
    read: impl FnOnce(Check<'_>) -> io::Result<Result<Summary, Vec<Fault>>>,
) -> io::Result<Result<ValidInput, Vec<Fault>>> {
    let (mut models, mut tolerated, mut number, mut has_valid_line) = (BTreeSet::new(), Vec::new(), 0, false);
    let outcome = read(&mut |request: &Request<'_>| {
        number += 1;
        let reply = match check_line(backend, key, request.endpoint, request.body.as_bytes()) {
            Ok(model) => {
                has_valid_line = true;
                models.insert(Some(model));
                return Ok(());
            }
            Err(reply) => reply,
        };
        let fault = Fault::new(reply.code, reply.parameter.as_deref(), reply.message.as_str());
        if !is_tolerated(reply.status) {
            return Err(fault);
        }
        // The job's one model answers every line, so it must not stand in for another name.
        models.insert(pomona_api::find_model(backend, &request.model).ok().map(|(model, _)| model.name));
        if tolerated.len() < limits::JOB_FAULTS {
            tolerated.push(Fault { line: Some(number), ..fault });
        }
        Ok(())
    })?;

    Ok(outcome.and_then(|summary| {
        let model = models.pop_first().flatten().filter(|_| models.is_empty());
        if has_valid_line { Ok(ValidInput { lines: summary.lines, model }) } else { Err(tolerated) }
    }))
}

fn job_error(fault: Fault) -> JobError {
    JobError { code: fault.code, message: fault.message, param: fault.param, line: fault.line }
}

/// Names the first faults by their paths in the body, as Anthropic does.
fn refusal(faults: &[Fault]) -> Error {
    let named = faults.iter().take(limits::JOB_ERRORS).map(|fault| match fault.line {
        Some(number) => format!("requests.{}: {}", number.saturating_sub(1), fault.message),
        None => fault.message.clone(),
    });
    let mut message = named.collect::<Vec<_>>().join("; ");
    if faults.len() > limits::JOB_ERRORS {
        message.push_str("; and more");
    }
    if faults.iter().any(|fault| fault.code == "file_too_large") {
        Error::too_large(message)
    } else {
        Error::new(StatusCode::BAD_REQUEST, "invalid_value", message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_message_batch_names_its_first_requests() {
        let faults: Vec<_> = (1..=20)
            .map(|number| Fault { line: Some(number), ..Fault::new("invalid_value", None, "no model") })
            .collect();
        let Error(reply) = refusal(&faults);
        assert_eq!(reply.status, StatusCode::BAD_REQUEST);
        assert!(reply.message.starts_with("requests.0: no model; requests.1: "));
        assert!(reply.message.ends_with("requests.9: no model; and more"));
        let Error(reply) = refusal(&[Fault::new("file_too_large", None, "split it")]);
        assert_eq!(reply.status, StatusCode::PAYLOAD_TOO_LARGE);
    }
}
