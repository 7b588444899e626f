//! How many files and sockets a process may open: systems begin with a few hundred.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Lets this process open so many, or as many as the system allows.
pub fn allow_open_files(wanted: u64) {
    let limit = getrlimit(Resource::Nofile);
    let allowed = limit.maximum.map_or(wanted, |most| most.min(wanted));
    if limit.current.is_some_and(|current| current < allowed) {
        // Refused, it goes on with fewer connections.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(allowed), ..limit });
    }
}

/// Files that this process may open now; `None` without a limit.
pub(crate) fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_never_lowered() {
        let before = getrlimit(Resource::Nofile);
        allow_open_files(1);
        assert_eq!(getrlimit(Resource::Nofile), before);
        let most = before.maximum.unwrap_or(4096).min(4096);
        allow_open_files(most);
        assert!(getrlimit(Resource::Nofile).current.is_none_or(|now| now >= most));
    }
}
