//! Other people's use of this machine.

use pomona_common::{MachineRole, Share};
use pomona_node::share::ShareState;

pub(super) fn line(state: ShareState, role: MachineRole) -> Option<String> {
    const DECLINES: &str = "It declines other people's requests";
    let others = format!("Other people's requests here: {}.", state.others);
    match state.setting {
        Share::Mains if state.declines => Some(format!("{DECLINES} on battery: `node.share` is mains.")),
        Share::Never if state.declines => Some(format!("{DECLINES}: `node.share` is never.")),
        _ if state.others == 0 => None,
        Share::Always if role == MachineRole::Laptop => {
            Some(format!("{others} `pomona config set node.share mains` declines them on battery."))
        }
        Share::Always | Share::Mains | Share::Never => Some(others),
    }
}
