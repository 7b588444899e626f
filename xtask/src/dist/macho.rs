//! Reads what the loader of macOS asks of an arm64 Mach-O file.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use object::LittleEndian as LE;
use object::macho::{self, MachHeader64};
use object::read::macho::{LoadCommandVariant, MachHeader, Nlist};
use sha2::{Digest, Sha256};

use crate::mlx::platform::MacOs;

#[derive(Debug, Default)]
pub(super) struct MachO {
    pub(super) min_macos: Option<MacOs>,
    /// Install names, in the order of their ordinals.
    pub(super) libraries: Vec<String>,
    pub(super) run_paths: Vec<String>,
    /// Each symbol with the install name of the library that has to export it.
    pub(super) imports: Vec<(String, String)>,
    pub(super) exports: BTreeSet<String>,
    /// None if it is missing or unreadable.
    pub(super) signature: Option<Signature>,
}

#[derive(Debug)]
pub(super) struct Signature {
    pub(super) pages: usize,
    /// Pages before the signature whose hash is missing or differs.
    pub(super) wrong_pages: usize,
}

impl MachO {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || Self::parse(&fs::read(path)?);
        read().with_context(|| format!("cannot read {} as Mach-O", path.display()))
    }

    fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let header = MachHeader64::<LE>::parse(bytes, 0)?;
        ensure!(header.cputype(LE) == macho::CPU_TYPE_ARM64, "it is not for arm64");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (mut file, mut symbols) = (Self::default(), None);
        let mut commands = header.load_commands(LE, bytes, 0)?;
        while let Some(command) = commands.next()? {
            match command.variant()? {
                LoadCommandVariant::Dylib(it) => {
                    file.libraries.push(text(command.string(LE, it.dylib.name)?))
                }
                LoadCommandVariant::Rpath(it) => file.run_paths.push(text(command.string(LE, it.path)?)),
                LoadCommandVariant::BuildVersion(it, _) if it.platform.get(LE) == macho::PLATFORM_MACOS => {
                    let version = it.minos.get(LE).0;
                    file.min_macos = Some(MacOs(version >> 16, (version >> 8) & 0xff));
                }
                LoadCommandVariant::LinkeditData(it) if command.cmd() == macho::LC_CODE_SIGNATURE => {
                    file.signature = verify_signature(bytes, it.dataoff.get(LE) as usize);
                }
                LoadCommandVariant::Symtab(it) => {
                    symbols = Some(it.symbols::<MachHeader64<LE>, _>(LE, bytes)?)
                }
                _ => {}
            }
        }
        let symbols = symbols.context("it has no symbol table")?;
        for symbol in symbols.iter() {
            if symbol.is_stab() || !symbol.n_type().is_ext() {
                continue;
            }
            let name = text(symbol.name(LE, symbols.strings())?);
            let index = usize::from(symbol.library_ordinal(LE).0).checked_sub(1);
            if !symbol.is_undefined() {
                file.exports.insert(name);
            } else if let Some(library) = index.and_then(|index| file.libraries.get(index)) {
                file.imports.push((name, library.clone()));
            }
        }
        Ok(file)
    }
}

/// Compares the pages before `offset` with the SHA-256 code directory of the signature there. The layout is that of
/// `CS_SuperBlob` and `CS_CodeDirectory` in XNU's `cs_blobs.h`.
fn verify_signature(bytes: &[u8], offset: usize) -> Option<Signature> {
    const SUPER_BLOB: usize = 0xfade_0cc0;
    const CODE_DIRECTORY: usize = 0xfade_0c02;
    const SHA256: u8 = 2;
    let word = |blob: &[u8], at: usize| Some(u32::from_be_bytes(*blob.get(at..)?.first_chunk()?) as usize);

    let (code, blob) = bytes.split_at_checked(offset)?;
    if word(blob, 0)? != SUPER_BLOB {
        return None;
    }
    let directory = (0..word(blob, 8)?)
        .map_while(|nth| blob.get(word(blob, 16 + 8 * nth)?..))
        .find(|part| word(part, 0) == Some(CODE_DIRECTORY) && part.get(37) == Some(&SHA256))?;
    let hashes = directory.get(word(directory, 16)?..)?.as_chunks::<32>().0.iter().map(<[u8; 32]>::as_slice);
    let mut hashes = hashes.take(word(directory, 28)?);
    if word(directory, 32)? != code.len() {
        return None;
    }
    let pages = code.chunks(1usize.checked_shl(u32::from(*directory.get(39)?))?);
    Some(Signature {
        pages: pages.len(),
        wrong_pages: pages.filter(|page| hashes.next() != Some(&Sha256::digest(page)[..])).count(),
    })
}
