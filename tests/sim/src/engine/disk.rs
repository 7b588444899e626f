//! The files of a disk cache, with the default limits of docs/reference/configuration.md. It stands in for `node/store`.

use std::collections::BTreeMap;

use pomona_common::ModelName;
use pomona_sched::{BLOCK_TOKENS, RowCost, SavePlan, StoredPrefix};

const MAX_BYTES: u64 = 32 << 30;
/// No run is longer than a day. Copies get half of it.
const DAILY_WRITE_BYTES: u64 = 64 << 30;

/// Name of a file. A full block has no `tail_end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    parent: u64,
    tail_end: Option<u32>,
    hash: u64,
}

#[derive(Debug, Clone, Copy)]
struct File {
    bytes: u64,
    used: u64,
}

/// Whose turn is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Own,
    Copy,
}

/// The part of some tokens that is on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stored {
    pub in_blocks: u32,
    /// Ascending.
    pub tails: Vec<u32>,
}

impl Stored {
    pub fn prefix(&self) -> StoredPrefix<'_> {
        StoredPrefix { in_blocks: self.in_blocks, tails: &self.tails }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Disk {
    files: BTreeMap<Name, File>,
    bytes: u64,
    uses: u64,
    /// Bytes written, and those of them for standby copies.
    pub written: u64,
    pub copied: u64,
}

/// Some tokens with the hash before each full block, and after the last one.
struct Path<'a> {
    tokens: &'a [u32],
    chain: Vec<u64>,
}

impl Disk {
    pub fn find(&self, model: &ModelName, tokens: &[u32]) -> Stored {
        self.find_path(&Path::new(model, tokens))
    }

    /// Whether the daily limits leave room for so many bytes.
    pub fn has_room(&self, bytes: u64, origin: Origin) -> bool {
        self.written + bytes <= DAILY_WRITE_BYTES
            && (origin == Origin::Own || self.copied + bytes <= DAILY_WRITE_BYTES / 2)
    }

    /// Writes the blocks up to `end` and these tails of a plan, as far as the limits allow, and deletes the tails that
    /// they replace. Returns whether all of them are on disk.
    pub fn write(&mut self, plan: &SavePlan, end: u32, tails: &[u32], cost: RowCost, origin: Origin) -> bool {
        let path = Path::new(&plan.model, &plan.tokens);
        let block_bytes = u64::from(BLOCK_TOKENS) * cost.token;
        let blocks = (0..(end / BLOCK_TOKENS) as usize).map(|index| (path.block(index), block_bytes));
        let tail = |end: &u32| {
            let bytes = cost.checkpoint(*end) + u64::from(end % BLOCK_TOKENS) * cost.token;
            (path.tail(*end), bytes)
        };
        let mut files = blocks.chain(tails.iter().map(tail));
        let is_whole = files.all(|(name, bytes)| self.add(name, bytes, origin));
        let mut stored = self.find_path(&path).tails;
        stored.retain(|end| *end <= plan.prompt_end);
        stored.pop();
        for end in stored.into_iter().filter(|end| plan.supersedes(*end)) {
            self.remove(path.tail(end));
        }
        self.touch(&plan.model, &plan.tokens);
        while self.bytes > MAX_BYTES {
            let oldest = self.files.iter().min_by_key(|(_, file)| file.used);
            let Some(name) = oldest.map(|(name, _)| *name) else {
                break;
            };
            self.remove(name);
        }
        is_whole
    }

    /// Marks the files of these tokens as used, parents last, so that they are evicted after their children.
    pub fn touch(&mut self, model: &ModelName, tokens: &[u32]) {
        let path = Path::new(model, tokens);
        let stored = self.find_path(&path);
        let blocks = (0..(stored.in_blocks / BLOCK_TOKENS) as usize).map(|index| path.block(index));
        for name in blocks.chain(stored.tails.iter().map(|end| path.tail(*end))).rev() {
            self.uses += 1;
            if let Some(file) = self.files.get_mut(&name) {
                file.used = self.uses;
            }
        }
    }

    fn find_path(&self, path: &Path<'_>) -> Stored {
        let is_stored = |index: &usize| self.files.contains_key(&path.block(*index));
        let blocks = (0..path.chain.len() - 1).take_while(is_stored).count();
        let mut tails = Vec::new();
        for &parent in &path.chain[..=blocks] {
            let first = Name { parent, tail_end: Some(0), hash: 0 };
            let names = self.files.range(first..).map(|(name, _)| *name);
            for name in names.take_while(|name| name.parent == parent) {
                let matches = |end: &u32| *end as usize <= path.tokens.len() && path.tail(*end) == name;
                tails.extend(name.tail_end.filter(matches));
            }
        }
        Stored { in_blocks: blocks as u32 * BLOCK_TOKENS, tails }
    }

    fn add(&mut self, name: Name, bytes: u64, origin: Origin) -> bool {
        if self.files.contains_key(&name) {
            return true;
        }
        if !self.has_room(bytes, origin) {
            return false;
        }
        let used = self.uses;
        self.files.insert(name, File { bytes, used });
        self.bytes += bytes;
        self.written += bytes;
        if origin == Origin::Copy {
            self.copied += bytes;
        }
        true
    }

    fn remove(&mut self, name: Name) {
        self.bytes -= self.files.remove(&name).map_or(0, |file| file.bytes);
    }
}

impl<'a> Path<'a> {
    fn new(model: &ModelName, tokens: &'a [u32]) -> Self {
        let mut last = hash(0, model.as_str().bytes().map(u32::from));
        let mut chain = vec![last];
        for block in tokens.as_chunks::<{ BLOCK_TOKENS as usize }>().0 {
            last = hash(last, block.iter().copied());
            chain.push(last);
        }
        Self { tokens, chain }
    }

    fn block(&self, index: usize) -> Name {
        Name { parent: self.chain[index], tail_end: None, hash: self.chain[index + 1] }
    }

    fn tail(&self, end: u32) -> Name {
        let index = (end / BLOCK_TOKENS) as usize;
        let rest = &self.tokens[index * BLOCK_TOKENS as usize..end as usize];
        Name {
            parent: self.chain[index],
            tail_end: Some(end),
            hash: hash(self.chain[index], rest.iter().copied()),
        }
    }
}

fn hash(seed: u64, values: impl Iterator<Item = u32>) -> u64 {
    let add =
        |sum: u64, value: u32| (sum.rotate_left(5) ^ u64::from(value)).wrapping_mul(0x517c_c1b7_2722_0a95);
    values.fold(seed, add)
}

#[cfg(test)]
mod tests {
    use pomona_sched::{CopiedTurn, CopyVerdict, plan_copy};

    use super::*;

    /// Writes a turn of so many tokens, all with this id, at 1 MiB a token. Returns whether it fitted.
    fn write(disk: &mut Disk, id: u32, len: u32, origin: Origin) -> bool {
        let cost = RowCost::from(1 << 20);
        let turn = CopiedTurn {
            model: &"m".parse().unwrap(),
            scope: pomona_common::CacheScope::default(),
            tokens: &vec![id; len as usize],
            prompt_len: len,
            boundaries: &[len],
            cost,
            is_final: true,
        };
        let CopyVerdict::Fetch(plan) = plan_copy(turn, Stored::default().prefix()) else {
            panic!("an empty disk lacks every turn");
        };
        disk.write(&plan.save, len, &[], cost, origin)
    }

    fn stored(disk: &Disk, id: u32) -> u32 {
        disk.find(&"m".parse().unwrap(), &vec![id; 40_000]).in_blocks
    }

    #[test]
    fn blocks_are_written_once_and_the_oldest_lose_their_ends() {
        let mut disk = Disk::default();
        for (id, len) in [(1, 10_240), (1, 20_480), (2, 20_480)] {
            assert!(write(&mut disk, id, len, Origin::Own));
        }
        assert_eq!(disk.written, 40 << 30);
        assert_eq!([1, 2, 3].map(|id| stored(&disk, id)), [12_288, 20_480, 0]);
    }

    #[test]
    fn copies_get_half_of_the_daily_writes() {
        let mut disk = Disk::default();
        let origins = [Origin::Copy, Origin::Copy, Origin::Own, Origin::Own];
        let turns = (1..).zip(origins);
        let fitted: Vec<bool> = turns.map(|(id, origin)| write(&mut disk, id, 20_480, origin)).collect();
        assert_eq!(fitted, [true, false, true, false]);
        assert_eq!((disk.copied, disk.written), (32 << 30, 64 << 30));
    }
}
