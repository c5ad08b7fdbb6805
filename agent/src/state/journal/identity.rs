//! Identifies this agent: its journal, its present start, and how far the journal has come. Also records
//! which coordinators it obeys.
//!
//! Every write makes the journal one generation older. Every start is recorded with the generation at which
//! it began. So the whole past is a line of (start, generation) points. If a coordinator has seen such a
//! point, the agent can tell whether it is on this line. The line of a journal that was restored from an
//! older image lacks the later points, however often the agent has restarted since. The same is true for a
//! copy that has been written to.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pgleap_proto::agent::AgentIdentity;
use redb::{
    Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction,
};

use super::{FORMAT, Journal, JournalError, META, OPERATIONS, storage};

/// Generation at which a start of the agent began -> its incarnation.
const STARTS: TableDefinition<'_, u64, &str> = TableDefinition::new("starts");
/// Number of starts to remember. The oldest ones are forgotten first.
const STARTS_KEPT: usize = 1000;

const JOURNAL: &str = "journal_id";
const GENERATION: &str = "generation";
const GROUP: &str = "group";
/// Whether the coordinators say which agent may read what: "yes" or "no".
const OFFERS: &str = "offers";

/// A copy in memory. It always equals what is on the disk.
#[derive(Debug, Default)]
pub(super) struct Kept {
    journal: String,
    past: Past,
    group: Option<String>,
    offers: bool,
}

/// The starts, oldest first, and how far the last one has come. PURE.
#[derive(Debug, Default, Clone)]
struct Past {
    /// Generation at which each start began, and its incarnation.
    starts: Vec<(u64, String)>,
    generation: u64,
}

impl Past {
    /// Whether the point is on this line.
    fn holds(&self, incarnation: &str, generation: u64) -> bool {
        let Some(at) = self.starts.iter().rposition(|(_, known)| known == incarnation) else { return false };
        let (began, _) = self.starts[at];
        let ended = self.starts.get(at + 1).map_or(self.generation, |(next, _)| next - 1);
        (began..=ended).contains(&generation)
    }

    fn present(&self) -> &str {
        self.starts.last().map_or("", |(_, incarnation)| incarnation)
    }
}

/// The agent obeys this other group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherGroup(pub String);

impl Journal {
    /// Records a new start of the agent. It is on the disk before the agent answers anything.
    ///
    /// # Errors
    /// When the journal cannot be written.
    pub fn begin(&self) -> Result<(), JournalError> {
        let incarnation = uuid::Uuid::new_v4().to_string();
        let begun = self.advance(|transaction, generation| {
            let mut starts = transaction.open_table(STARTS)?;
            starts.insert(generation, incarnation.as_str())?;
            let mut surplus = Vec::new();
            for start in starts.iter()?.rev().skip(STARTS_KEPT) {
                surplus.push(start?.0.value());
            }
            for generation in surplus {
                starts.remove(generation)?;
            }
            Ok(())
        })?;
        let mut kept = self.kept();
        let surplus = (kept.past.starts.len() + 1).saturating_sub(STARTS_KEPT);
        kept.past.starts.drain(..surplus);
        kept.past.starts.push((begun, incarnation));
        Ok(())
    }

    /// The identity of this agent now. Has no incarnation before [`Journal::begin`].
    pub fn identity(&self) -> AgentIdentity {
        let kept = self.kept();
        AgentIdentity {
            journal: kept.journal.clone(),
            incarnation: kept.past.present().to_owned(),
            generation: kept.past.generation,
        }
    }

    /// Whether the journal still has everything that this agent had written by the given point.
    pub fn remembers(&self, known: &AgentIdentity) -> bool {
        let kept = self.kept();
        kept.journal == known.journal && kept.past.holds(&known.incarnation, known.generation)
    }

    /// The group of coordinators that the agent obeys; `None` until a group has given orders.
    pub fn group(&self) -> Option<String> {
        self.kept().group.clone()
    }

    /// Binds the agent to this group. From now on it takes no orders from another one. Changes nothing if the
    /// agent is bound already.
    ///
    /// # Errors
    /// When the agent obeys another group, or the journal cannot be written.
    pub fn obey(&self, group: &str) -> Result<Result<(), OtherGroup>, JournalError> {
        // Holds the lock during the write, so that only one of two groups can be the first.
        let _one = self.binding.lock().unwrap_or_else(PoisonError::into_inner);
        match self.group() {
            Some(known) if known == group => return Ok(Ok(())),
            Some(known) => return Ok(Err(OtherGroup(known))),
            None => {}
        }
        self.advance(|transaction, _| {
            transaction.open_table(META)?.insert(GROUP, group)?;
            Ok(())
        })?;
        self.kept().group = Some(group.to_owned());
        Ok(Ok(()))
    }

    /// Forgets the group, so that the agent obeys the next one that gives orders. Returns the forgotten
    /// group.
    ///
    /// # Errors
    /// When the journal cannot be written.
    pub fn forget_group(&self) -> Result<Option<String>, JournalError> {
        let known = self.group();
        if known.is_some() {
            self.advance(|transaction, _| {
                transaction.open_table(META)?.remove(GROUP)?;
                // Another group counts its terms from the beginning.
                transaction.open_table(OPERATIONS)?.retain(|_, _| false)?;
                Ok(())
            })?;
            self.kept().group = None;
        }
        Ok(known)
    }

    /// Whether other agents may read only what was offered to them.
    pub fn expects_offers(&self) -> bool {
        self.kept().offers
    }

    /// Sets whether other agents may read only what was offered to them. While older coordinators lead, they
    /// may read everything.
    ///
    /// # Errors
    /// When the journal cannot be written.
    pub fn expect_offers(&self, offers: bool) -> Result<(), JournalError> {
        self.advance(|transaction, _| {
            transaction.open_table(META)?.insert(OFFERS, if offers { "yes" } else { "no" })?;
            Ok(())
        })?;
        self.kept().offers = offers;
        Ok(())
    }

    /// Makes one durable write, and returns its generation.
    pub(super) fn advance(
        &self,
        write: impl FnOnce(&WriteTransaction, u64) -> Result<(), redb::Error>,
    ) -> Result<u64, JournalError> {
        let advance = || -> Result<u64, redb::Error> {
            // Durability::Immediate is redb's default: the commit returns after fsync.
            let transaction = self.database.begin_write()?;
            let generation = read_generation(&transaction)? + 1;
            transaction.open_table(META)?.insert(GENERATION, generation.to_string().as_str())?;
            write(&transaction, generation)?;
            transaction.commit()?;
            Ok(generation)
        };
        let generation = advance().map_err(|e| storage(&self.path, &e))?;
        let mut kept = self.kept();
        kept.past.generation = kept.past.generation.max(generation);
        Ok(generation)
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_generation(transaction: &WriteTransaction) -> Result<u64, redb::Error> {
    let meta = transaction.open_table(META)?;
    let text = meta.get(GENERATION)?.map(|value| value.value().to_owned());
    let Some(text) = text else { return Ok(0) };
    text.parse().map_err(|_| redb::Error::Corrupted(format!("its generation is \"{text}\", not a number")))
}

/// Reads the journal's id and format, and creates them on first use. Opens all tables of this file.
pub(super) fn open(database: &Database) -> Result<(Mutex<Kept>, String), redb::Error> {
    let transaction = database.begin_write()?;
    let mut known = Vec::new();
    {
        let mut meta = transaction.open_table(META)?;
        for (key, new) in [(JOURNAL, uuid::Uuid::new_v4().to_string()), ("format", FORMAT.to_owned())] {
            let old = meta.get(key)?.map(|value| value.value().to_owned());
            if old.is_none() {
                meta.insert(key, new.as_str())?;
            }
            known.push(old.unwrap_or(new));
        }
        transaction.open_table(STARTS)?;
    }
    let generation = read_generation(&transaction)?;
    transaction.commit()?;
    let format = known.pop().unwrap_or_default();
    let journal = known.pop().unwrap_or_default();

    let transaction = database.begin_read()?;
    let offers = transaction.open_table(META)?.get_owned(OFFERS)?.map(|offers| offers.value() == "yes");
    // If the journal has orders from before there were offers, its coordinators may be as old. They say in
    // their next greeting whether they make offers.
    let offers = offers.unwrap_or(transaction.open_table(OPERATIONS)?.is_empty()?);
    let group = transaction.open_table(META)?.get_owned(GROUP)?.map(|group| group.value().to_owned());
    let mut starts = Vec::new();
    for start in transaction.open_table(STARTS)?.iter()? {
        let (began, incarnation) = start?;
        starts.push((began.value(), incarnation.value().to_owned()));
    }
    let past = Past { starts, generation };
    Ok((Mutex::new(Kept { journal, past, group, offers }), format))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn past(starts: &[(u64, &str)], generation: u64) -> Past {
        let starts = starts.iter().map(|(began, name)| (*began, (*name).to_owned())).collect();
        Past { starts, generation }
    }

    #[test]
    fn a_point_is_on_the_line_or_not() {
        let past = past(&[(1, "a"), (5, "b"), (6, "c")], 9);
        for (incarnation, generation, on) in [
            ("a", 1, true),
            ("a", 4, true),
            ("a", 5, false),
            ("b", 4, false),
            ("b", 5, true),
            ("b", 6, false),
            ("c", 9, true),
            ("c", 10, false),
            ("d", 5, false),
            ("", 0, false),
        ] {
            assert_eq!(past.holds(incarnation, generation), on, "{incarnation} {generation}");
        }
        assert!(!Past::default().holds("", 0));
    }

    /// Tries every history of events (a write, a restart, an image taken, the image restored). After each
    /// event it checks every point ever seen: the agent remembers a point exactly if it was never rolled
    /// back.
    #[test]
    fn what_was_rolled_back_is_not_remembered_and_everything_else_is() {
        let event = |past: &mut Past, starts: &mut u32, restart: bool| {
            past.generation += 1;
            if restart {
                *starts += 1;
                past.starts.push((past.generation, starts.to_string()));
            }
        };
        for code in 0..4u32.pow(7) {
            let (mut now, mut starts) = (Past::default(), 0);
            event(&mut now, &mut starts, true);
            let mut image = now.clone();
            // The points in order. The test compares the line with this truth.
            let mut lived = vec![(now.present().to_owned(), now.generation)];
            let mut seen = lived.clone();
            let mut lived_then = lived.clone();
            for turn in 0..7 {
                match code / 4u32.pow(turn) % 4 {
                    0 => event(&mut now, &mut starts, false),
                    1 => event(&mut now, &mut starts, true),
                    2 => {
                        (image, lived_then) = (now.clone(), lived.clone());
                        continue;
                    }
                    // A restored agent has to start again.
                    _ => {
                        (now, lived) = (image.clone(), lived_then.clone());
                        event(&mut now, &mut starts, true);
                    }
                }
                let point = (now.present().to_owned(), now.generation);
                lived.push(point.clone());
                seen.push(point);
                for (incarnation, generation) in &seen {
                    let truth = lived.contains(&(incarnation.clone(), *generation));
                    assert_eq!(
                        now.holds(incarnation, *generation),
                        truth,
                        "{code}: {incarnation} {generation}"
                    );
                }
            }
        }
    }
}
