//! Calls the admin API over this machine's socket.

use std::fmt::{self, Display};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_admin::attention::cluster::CONFIRM_REMOVAL;
use pomona_admin::status::{OWN_STATUS, STATUS, Status};
use pomona_admin::tools::URL_VARIABLE;
use pomona_admin::{AdminError, BlockingClient, Client, ClientError, Endpoint, ErrorCode, Events, Reply};
use pomona_cluster_config::Config;
use pomona_link::coordinator_credentials::RemovalState;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::start::Setup;

/// When a call last found the peer frozen. The command's next calls then fail at once, so their waits do not add up.
static FROZEN: Mutex<Option<(Instant, Silent)>> = Mutex::new(None);
/// Commands that poll try again after this time.
const FROZEN_FOR: Duration = Duration::from_secs(5);
/// A node that is not frozen answers about itself from memory.
const OWN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// This machine's own process accepts connections, and does not respond.
#[derive(Debug)]
pub(crate) struct Unresponsive(String);

impl Display for Unresponsive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unresponsive {}

/// The side that gave no response.
#[derive(Clone)]
enum Silent {
    OwnProcess,
    Coordinators(AdminError),
}

impl Silent {
    fn into_error(self, config: &Config) -> anyhow::Error {
        match self {
            Self::OwnProcess => Unresponsive(unresponsive(config)).into(),
            Self::Coordinators(error) => error.into(),
        }
    }
}

/// Calls an endpoint.
pub(crate) fn call<Q: Serialize, R: DeserializeOwned, const N: usize>(
    config: &Config,
    endpoint: &Endpoint<Q, R, N>,
    parameters: [&dyn Display; N],
    body: &Q,
) -> anyhow::Result<R> {
    Ok(reply(config, endpoint, parameters, body)?.value)
}

/// Calls an endpoint that has neither parameters nor a body.
pub(crate) fn get<R: DeserializeOwned>(config: &Config, endpoint: &Endpoint<(), R>) -> anyhow::Result<R> {
    call(config, endpoint, [], &())
}

/// As [`call`], with the response's whole JSON for `--json`.
pub(crate) fn reply<Q: Serialize, R: DeserializeOwned, const N: usize>(
    config: &Config,
    endpoint: &Endpoint<Q, R, N>,
    parameters: [&dyn Display; N],
    body: &Q,
) -> anyhow::Result<Reply<R>> {
    // An empty path segment would give the error of an unknown route.
    let mut in_path = parameters.iter().take(endpoint.route.path.matches('{').count());
    anyhow::ensure!(
        in_path.all(|name| !name.to_string().is_empty()),
        "a name in this command is empty: check its arguments, and any shell variables in them"
    );
    run(config, async |client| {
        // A change left in a frozen process's socket would be applied when it resumes, after the command has failed.
        if endpoint.route.method != pomona_admin::Method::Get && Machine::of(config).has_coordinator() {
            client.ping().await?;
        }
        client.call(endpoint, parameters, body).await
    })
}

/// Calls `each` for every event, until it breaks (`Some`) or the stream ends (`None`).
pub(crate) fn events<Q: Serialize, E: DeserializeOwned, B, const N: usize>(
    config: &Config,
    endpoint: &Endpoint<Q, Events<E>, N>,
    parameters: [&dyn Display; N],
    body: &Q,
    each: impl FnMut(Reply<E>) -> ControlFlow<B>,
) -> anyhow::Result<Option<B>> {
    run(config, async |client| client.follow(endpoint, parameters, body, each).await)
}

/// Asks this machine's node about itself; `None` if it is frozen or revoked.
pub(crate) fn own_status(config: &Config) -> Option<Reply<Status>> {
    let client = Client::new(Machine::of(config).admin_socket(), user(config));
    BlockingClient::new(client).ok()?.run(async |client| {
        let call = client.call(&OWN_STATUS, [], &());
        tokio::time::timeout(OWN_STATUS_TIMEOUT, call).await.ok()?.ok()
    })
}

/// Asks for something that a command can do without; `None` after any failure. It does not affect later calls.
pub(crate) fn call_within<R: DeserializeOwned, const N: usize>(
    config: &Config,
    limit: Duration,
    endpoint: &Endpoint<(), R, N>,
    parameters: [&dyn Display; N],
) -> Option<R> {
    let client = Client::new(Machine::of(config).admin_socket(), user(config));
    BlockingClient::new(client).ok()?.run(async |client| {
        let call = client.call(endpoint, parameters, &());
        let reply = tokio::time::timeout(limit, call).await.ok()?.ok()?;
        Some(reply.value)
    })
}

/// The code of a call that was refused.
pub(crate) fn code(error: &anyhow::Error) -> Option<ErrorCode> {
    if error.is::<Unresponsive>() {
        return Some(ErrorCode::Unreachable);
    }
    error.downcast_ref::<AdminError>().map(|error| error.code)
}

fn run<T>(config: &Config, call: impl AsyncFnOnce(&Client) -> Result<T, ClientError>) -> anyhow::Result<T> {
    let frozen = FROZEN.lock().clone();
    if let Some((_, silent)) = frozen.filter(|(found, _)| found.elapsed() < FROZEN_FOR) {
        return Err(silent.into_error(config));
    }
    let socket = Machine::of(config).admin_socket();
    let client = Client::new(&socket, user(config));
    let began = Instant::now();
    let silent = match BlockingClient::new(client)?.run(call) {
        Ok(value) => return Ok(value),
        Err(ClientError::Refused(error)) if error.code == ErrorCode::Unreachable => {
            Silent::Coordinators(error)
        }
        Err(ClientError::Refused(error)) => return Err(error.into()),
        Err(ClientError::Unresponsive) => Silent::OwnProcess,
        Err(ClientError::Connect(error)) => match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => anyhow::bail!(not_running(config)),
            _ => anyhow::bail!(
                "cannot open {} ({error}): run this command as the user who runs Pomona, with the same POMONA_STATE",
                socket.display()
            ),
        },
        Err(error) => return Err(error.into()),
    };
    // A failure that came at once costs nothing to repeat.
    if began.elapsed() > Duration::from_secs(1) {
        *FROZEN.lock() = Some((Instant::now(), silent.clone()));
    }
    Err(silent.into_error(config))
}

fn unresponsive(config: &Config) -> String {
    let process = if Machine::of(config).has_coordinator() { Part::Coordinator } else { Part::Node };
    format!(
        "this machine's {process} does not respond: its process is stopped (Ctrl-Z, SIGSTOP) or hung. \
         Resume it with `fg` or `kill -CONT`, or restart it: {}",
        Setup::of(config).restart_commands()
    )
}

fn not_running(config: &Config) -> String {
    let machine = Machine::of(config);
    let state = config.state.display();
    let setup = Setup::of(config);
    let start = setup.start_command();
    match machine.removal() {
        RemovalState::Removed => {
            return format!("this machine's coordinator was removed: {}", setup.removed_coordinator_remedy());
        }
        RemovalState::ToldBy(_) => {
            return format!(
                "another coordinator has said that this machine's was removed: {CONFIRM_REMOVAL}"
            );
        }
        RemovalState::Member => {}
    }

    if let Some(lost) = machine.lost_state() {
        lost.to_string()
    } else if let Some(address) = machine.original_coordinator() {
        format!(
            "this machine's coordinator did not start, as its state folder is a copy of the one at {address}: {}",
            pomona_coordinator::COPY_REMEDY
        )
    } else if machine.has_coordinator() {
        format!("this machine's coordinator does not run: `{start}` starts it (its state is in {state})")
    } else if machine.is_member() {
        format!("this machine's node does not run: `{start}` starts it")
    } else if std::env::var_os(URL_VARIABLE).is_some_and(|url| !url.is_empty()) {
        format!(
            "this command needs a machine of the cluster: {URL_VARIABLE} serves only `list`, `run`, `chat`, `batch` and `launch`"
        )
    } else {
        format!(
            "this machine is in no cluster ({state}): `pomona join TOKEN` joins one, `pomona up` creates one"
        )
    }
}

/// Where this machine answers for the cluster: its coordinator, or its node.
pub(crate) fn endpoint(config: &Config) -> SocketAddr {
    if Machine::of(config).is_member() { config.own_node_http() } else { config.own_http() }
}

/// Name of the user at the shell, also under sudo.
pub(crate) fn user(config: &Config) -> String {
    let names = ["SUDO_USER", "USER", "LOGNAME"].into_iter();
    let mut names = names.filter_map(|name| std::env::var(name).ok());
    let name = names.find(|name| !name.is_empty() && name.chars().all(|c| c.is_ascii_graphic()));
    name.unwrap_or_else(|| {
        let owner = std::fs::metadata(&config.state).map(|state| std::os::unix::fs::MetadataExt::uid(&state));
        owner.map_or_else(|_| "unknown".to_owned(), |uid| format!("uid:{uid}"))
    })
}

/// The cluster's status.
pub(crate) fn status(config: &Config) -> anyhow::Result<Status> {
    get(config, &STATUS)
}
