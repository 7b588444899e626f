//! Text stubs (`.tbd`) of the system's libraries, in the place of Apple's SDK, which is licensed for Macs only.

use std::fs;
use std::path::Path;

use crate::commands::write_if_changed;

/// The symbols that the programs import from each framework, one a line.
const FRAMEWORKS: [(&str, &str); 4] = [
    ("Accelerate", include_str!("../../darwin/Accelerate.txt")),
    ("CoreFoundation", include_str!("../../darwin/CoreFoundation.txt")),
    ("IOKit", include_str!("../../darwin/IOKit.txt")),
    ("Security", include_str!("../../darwin/Security.txt")),
];

/// The same for libraries: name for the linker, name at run time, symbols.
const LIBRARIES: [(&str, &str, &str); 4] = [
    ("c++", "c++.1", include_str!("../../darwin/c++.txt")),
    ("IOReport", "IOReport", include_str!("../../darwin/IOReport.txt")),
    ("iconv", "iconv.2", ""),
    ("objc", "objc.A", ""),
];

pub(super) fn write(sdk: &Path, zig: &Path) -> anyhow::Result<()> {
    for (name, symbols) in FRAMEWORKS {
        let framework = format!("System/Library/Frameworks/{name}.framework");
        let text = stub(&format!("/{framework}/Versions/A/{name}"), symbols);
        write_if_changed(&sdk.join(format!("{framework}/{name}.tbd")), &text)?;
    }
    for (name, installed, symbols) in LIBRARIES {
        let text = stub(&format!("/usr/lib/lib{installed}.dylib"), symbols);
        write_if_changed(&sdk.join(format!("usr/lib/lib{name}.tbd")), &text)?;
    }
    // zig has a whole stub of libSystem, but with an architecture that lld does not know, and without arm64.
    // The stub is of a newer macOS than the oldest supported one, which may lack a symbol that links here.
    let system = fs::read_to_string(zig.with_file_name("lib/libc/darwin/libSystem.tbd"))?;
    let system = system.replace("arm64e.x1-", "arm64-");
    for name in ["System", "c", "m"] {
        write_if_changed(&sdk.join(format!("usr/lib/lib{name}.tbd")), &system)?;
    }
    Ok(())
}

pub(crate) fn stub(install_name: &str, symbols: &str) -> String {
    let symbols = symbols.split_whitespace().collect::<Vec<_>>().join(", ");
    format!(
        "--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: '{install_name}'
exports:
  - targets: [ arm64-macos ]
    symbols: [ {symbols} ]
...
"
    )
}
