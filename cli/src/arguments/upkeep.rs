//! Arguments of `pomona update` and `uninstall`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// An archive with its .sha256 file beside it, a folder or address that has both, or the folder that a failed
    /// update names to go back.
    #[arg(required_unless_present_any = ["stored_version", "sync"])]
    pub(crate) package: Option<PathBuf>,
    /// Do not ask.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Where install.sh has installed Pomona; found from the service, this program or ~/.local by default.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) prefix: Option<PathBuf>,
    /// Deadline of the drain, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(..=3600))]
    pub(crate) within: u64,
    /// Only print the newest version of stored state that this program reads.
    #[arg(long, hide = true)]
    pub(crate) stored_version: bool,
    /// Only sync these files and folders, for install.sh: a Mac's `sync` leaves them in the drive's cache.
    #[arg(long, hide = true, num_args = 1.., value_name = "PATH")]
    pub(crate) sync: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Uninstall {
    /// Do not ask, even if the cluster loses a model.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Where install.sh has installed Pomona; this program's own place by default.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) prefix: Option<PathBuf>,
}
