//! Remembers which rows a worker has in the database, and plans its next transactions. PURE, except for its
//! seeded random numbers.

use std::sync::LazyLock;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Options;
use super::effect::Effect;
use super::tables::{ACCOUNTS, BUCKETS, account};

/// One planned statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Op {
    InsertItem { body: String },
    UpdateItem { id: i64, body: String },
    DeleteItem { id: i64 },
    Transfer { from: i32, to: i32, amount: i64 },
    Bump { by: i64 },
    InsertBlob { body: String },
    RewriteBlob { id: i64, body: String },
    TouchBlob { id: i64 },
    DeleteBlob { id: i64 },
    InsertPlain { key: i64, value: String, copies: u64 },
    UpdatePlain { key: i64, value: String, copies: u64 },
    DeletePlain { key: i64, copies: u64 },
    InsertEvent { bucket: i32 },
    MoveEvent { id: i64, to: i32 },
    DeleteEvent { id: i64 },
}

/// One planned transaction.
#[derive(Debug, Clone)]
pub(super) struct Planned {
    pub counter: i64,
    pub ops: Vec<Op>,
    /// Whether to roll the transaction back instead of committing it.
    pub roll_back: bool,
    /// Whether to include a subtransaction that writes and is rolled back.
    pub savepoint: bool,
    /// Whether the transaction is one statement that runs in autocommit mode. It inserts the ledger row and makes
    /// at most one other change.
    pub single: bool,
}

/// The rows that a worker knows to exist. After a transaction of unknown outcome the worker never touches its
/// rows again, so that later choices do not depend on that outcome.
#[derive(Debug)]
pub(super) struct Model {
    worker: i32,
    rng: StdRng,
    counter: i64,
    large: (usize, usize),
    latin1: bool,
    holds: bool,
    light: bool,
    items: Vec<i64>,
    blobs: Vec<i64>,
    plain: Vec<(i64, u64)>,
    events: Vec<i64>,
}

/// How many rows of each kind a worker keeps at most. For large values the limit is lower.
const MAX_ROWS: usize = 60;
const MAX_LARGE_ROWS: usize = 6;

impl Model {
    pub(super) fn new(options: &Options, worker: i32, database: u64) -> Model {
        let seed = options.seed ^ (u64::from(worker.unsigned_abs()) << 32) ^ (database << 56);
        Model {
            worker,
            rng: StdRng::seed_from_u64(seed),
            counter: 0,
            large: options.large,
            latin1: options.latin1,
            holds: !options.hold.is_zero(),
            light: options.light,
            items: Vec::new(),
            blobs: Vec::new(),
            plain: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Plans the next transaction.
    pub(super) fn next(&mut self) -> Planned {
        self.counter += 1;
        if self.light {
            let roll = self.rng.random_range(0..100);
            if roll < 85 {
                let ops = if roll < 65 { Vec::new() } else { vec![self.transfer()] };
                return Planned {
                    counter: self.counter,
                    ops,
                    roll_back: false,
                    savepoint: false,
                    single: true,
                };
            }
        }
        let several = self.rng.random_ratio(1, 3);
        let wanted = if several { self.rng.random_range(2..6) } else { 1 };
        let mut ops: Vec<Op> = Vec::new();
        for _ in 0..wanted {
            let op = self.op();
            // Use each row only once in a transaction: if the first statement deletes an item, the second
            // cannot update it.
            if !ops.iter().any(|other| key(other).is_some() && key(other) == key(&op)) {
                ops.push(op);
            }
        }
        // Increase the counter last, because its row lock makes all other workers wait. For the same reason,
        // transactions that are held open leave it alone.
        if !self.holds && self.rng.random_ratio(1, 4) {
            ops.push(Op::Bump { by: self.rng.random_range(1..10) });
        }
        Planned {
            counter: self.counter,
            ops,
            roll_back: self.rng.random_ratio(1, 25),
            savepoint: self.rng.random_ratio(1, 12),
            single: false,
        }
    }

    fn op(&mut self) -> Op {
        match self.rng.random_range(0..100) {
            0..35 => self.item(),
            35..55 => self.transfer(),
            55..75 => self.plain(),
            75..95 => self.event(),
            // A light load has no large values, because they take more time than everything else together.
            _ if self.light => self.item(),
            _ => self.blob(),
        }
    }

    fn transfer(&mut self) -> Op {
        let from = self.rng.random_range(0..ACCOUNTS);
        let to = (from + self.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.rng.random_range(1..100);
        Op::Transfer { from: account(self.worker, from), to: account(self.worker, to), amount }
    }

    fn item(&mut self) -> Op {
        let body = self.words();
        match pick(&mut self.rng, &self.items, MAX_ROWS) {
            Choice::Insert => Op::InsertItem { body },
            Choice::Change(id) => Op::UpdateItem { id, body },
            Choice::Remove(id) => Op::DeleteItem { id },
        }
    }

    fn plain(&mut self) -> Op {
        let value = self.words();
        let copies = self.rng.random_range(1..3);
        match pick(&mut self.rng, &self.plain, MAX_ROWS) {
            Choice::Insert => Op::InsertPlain { key: self.counter, value, copies },
            Choice::Change((key, copies)) => Op::UpdatePlain { key, value, copies },
            Choice::Remove((key, copies)) => Op::DeletePlain { key, copies },
        }
    }

    fn event(&mut self) -> Op {
        let bucket = self.rng.random_range(0..BUCKETS);
        match pick(&mut self.rng, &self.events, MAX_ROWS) {
            Choice::Insert => Op::InsertEvent { bucket },
            Choice::Change(id) => Op::MoveEvent { id, to: bucket },
            Choice::Remove(id) => Op::DeleteEvent { id },
        }
    }

    fn blob(&mut self) -> Op {
        let choice = pick(&mut self.rng, &self.blobs, MAX_LARGE_ROWS);
        match choice {
            Choice::Insert => Op::InsertBlob { body: self.large() },
            Choice::Change(id) if self.rng.random_bool(0.5) => Op::TouchBlob { id },
            Choice::Change(id) => Op::RewriteBlob { id, body: self.large() },
            Choice::Remove(id) => Op::DeleteBlob { id },
        }
    }

    /// Returns a large, incompressible value. It is a slice of one random text, because generating each is expensive.
    fn large(&mut self) -> String {
        static TEXT: LazyLock<String> = LazyLock::new(|| {
            let mut rng = StdRng::seed_from_u64(0);
            (0..1 << 20).map(|_| char::from(rng.random_range(b' '..=b'~'))).collect()
        });
        let length = self.rng.random_range(self.large.0..=self.large.1);
        let from = self.rng.random_range(0..=TEXT.len() - length);
        TEXT[from..from + length].to_owned()
    }

    fn words(&mut self) -> String {
        const WORDS: [&str; 8] =
            ["plain", "wörd", "☃", "quo'te", "back\\slash", "new\nline", "tab\there", "\u{1F418}"];
        let count = self.rng.random_range(1..6);
        let words: Vec<&str> = (0..count).map(|_| WORDS[self.rng.random_range(0..WORDS.len())]).collect();
        format!("{} {}", self.counter, words.join(" ")).replace(|c| self.latin1 && c > 'ÿ', "ÿ")
    }

    /// Records the changes of an acknowledged transaction.
    pub(super) fn committed(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Item { id, new: true, .. } => self.items.push(*id),
                Effect::ItemGone { id } => self.items.retain(|other| other != id),
                Effect::Blob { id, digest: Some(_) } if !self.blobs.contains(id) => self.blobs.push(*id),
                Effect::BlobGone { id } => self.blobs.retain(|other| other != id),
                Effect::Plain { key, copies: Some(copies), .. } => self.plain.push((*key, *copies)),
                Effect::PlainGone { key } => self.plain.retain(|(other, _)| other != key),
                Effect::Event { id, .. } if !self.events.contains(id) => self.events.push(*id),
                Effect::EventGone { id } => self.events.retain(|other| other != id),
                _ => {}
            }
        }
    }

    /// Forgets all rows that a transaction of unknown outcome touched.
    pub(super) fn forget(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Item { id, .. } | Effect::ItemGone { id } => self.items.retain(|o| o != id),
                Effect::Blob { id, .. } | Effect::BlobGone { id } => self.blobs.retain(|o| o != id),
                Effect::Plain { key, .. } | Effect::PlainGone { key } => {
                    self.plain.retain(|(other, _)| other != key);
                }
                Effect::Event { id, .. } | Effect::EventGone { id } => self.events.retain(|o| o != id),
                Effect::Transfer { .. } | Effect::Bump { .. } => {}
            }
        }
    }
}

enum Choice<T> {
    Insert,
    Change(T),
    Remove(T),
}

fn pick<T: Copy>(rng: &mut StdRng, there: &[T], most: usize) -> Choice<T> {
    if there.is_empty() || (there.len() < most && rng.random_bool(0.4)) {
        return Choice::Insert;
    }
    let one = there[rng.random_range(0..there.len())];
    if there.len() >= most || rng.random_bool(0.3) { Choice::Remove(one) } else { Choice::Change(one) }
}

/// Returns the existing row that an operation changes, if there is one.
fn key(op: &Op) -> Option<(u8, i64)> {
    match op {
        Op::UpdateItem { id, .. } | Op::DeleteItem { id } => Some((0, *id)),
        Op::RewriteBlob { id, .. } | Op::TouchBlob { id } | Op::DeleteBlob { id } => Some((1, *id)),
        Op::InsertPlain { key, .. } | Op::UpdatePlain { key, .. } | Op::DeletePlain { key, .. } => {
            Some((2, *key))
        }
        Op::MoveEvent { id, .. } | Op::DeleteEvent { id } => Some((3, *id)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_makes_the_same_choices_and_all_of_them() {
        let options = Options::default();
        let mut one = Model::new(&options, 3, 0);
        let mut two = Model::new(&options, 3, 0);
        let mut rolled_back = 0;
        let mut id = 0;
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..3000 {
            let (a, b) = (one.next(), two.next());
            assert_eq!(a.ops, b.ops);
            rolled_back += i32::from(a.roll_back);
            for op in &a.ops {
                seen.insert(format!("{op:?}").split([' ', '{']).next().unwrap().to_owned());
                id += 1;
                let effect = match op.clone() {
                    Op::InsertItem { body } => Effect::Item { id, new: true, body },
                    Op::DeleteItem { id } => Effect::ItemGone { id },
                    Op::InsertBlob { .. } => Effect::Blob { id, digest: Some(String::new()) },
                    Op::DeleteBlob { id } => Effect::BlobGone { id },
                    Op::InsertPlain { key, value, copies } => {
                        Effect::Plain { key, value, copies: Some(copies) }
                    }
                    Op::DeletePlain { key, .. } => Effect::PlainGone { key },
                    Op::InsertEvent { bucket } => Effect::Event { id, bucket },
                    Op::DeleteEvent { id } => Effect::EventGone { id },
                    _ => continue,
                };
                one.committed(std::slice::from_ref(&effect));
                two.committed(&[effect]);
            }
        }
        assert_eq!(seen.len(), 15, "{seen:?}");
        assert!(rolled_back > 50);
        assert!(one.items.len() <= MAX_ROWS + 5 && one.blobs.len() <= MAX_LARGE_ROWS + 5);
    }

    #[test]
    fn a_light_load_is_mostly_single_statements_and_has_no_large_values() {
        let mut model = Model::new(&Options { light: true, ..Options::default() }, 1, 0);
        let planned: Vec<Planned> = (0..2000).map(|_| model.next()).collect();
        let single = planned.iter().filter(|planned| planned.single).count();
        assert!((1600..1800).contains(&single), "{single}");
        assert!(planned.iter().all(|p| !p.single || (p.ops.len() < 2 && !p.roll_back && !p.savepoint)));
        assert!(!planned.iter().any(|p| p.ops.iter().any(|op| matches!(op, Op::InsertBlob { .. }))));
        assert!(planned.iter().any(|planned| planned.roll_back));
    }
}
