//! Identifies this agent by its journal, its current incarnation and the journal's generation. Also records the
//! coordinator group to which it is bound.
//!
//! Every write increments the generation. Every start of the agent is recorded with its first generation. So the
//! history is a line of (incarnation, generation) points, and the agent can tell whether a point that a
//! coordinator has seen is on this line. The line of a journal that was restored from an older image lacks the
//! later points, however often the agent has restarted since. The same is true for a copy that has been written to.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pgleap_proto::agent::AgentIdentity;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::{FORMAT, Journal, JournalError, META, OPERATIONS, storage};

/// Generation at which a start of the agent began -> its incarnation.
const STARTS: TableDefinition<'_, u64, &str> = TableDefinition::new("starts");
/// Number of starts to remember. The oldest ones are forgotten first.
const MAX_STARTS: usize = 1000;

const JOURNAL: &str = "journal_id";
const GENERATION: &str = "generation";
const GROUP: &str = "group";

/// A copy in memory. It always equals what is on disk.
#[derive(Debug, Default)]
pub(super) struct Cache {
    journal: String,
    history: History,
    group: Option<String>,
}

/// The incarnations, oldest first, and the current generation.
#[derive(Debug, Default, Clone)]
struct History {
    /// Generation at which each start began, and its incarnation.
    starts: Vec<(u64, String)>,
    generation: u64,
}

impl History {
    /// Whether the point is on this line.
    fn contains(&self, incarnation: &str, generation: u64) -> bool {
        let Some(at) = self.starts.iter().rposition(|(_, known)| known == incarnation) else { return false };
        let (began, _) = self.starts[at];
        let ended = self.starts.get(at + 1).map_or(self.generation, |(next, _)| next - 1);
        (began..=ended).contains(&generation)
    }

    fn current(&self) -> &str {
        self.starts.last().map_or("", |(_, incarnation)| incarnation)
    }
}

/// The agent is bound to this other group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherGroup(pub String);

impl Journal {
    /// Records a new incarnation of the agent. It is on disk before the agent serves any request.
    pub fn begin(&self) -> Result<(), JournalError> {
        let incarnation = uuid::Uuid::new_v4().to_string();
        let begun = self.advance(|transaction, generation| {
            let mut starts = transaction.open_table(STARTS)?;
            starts.insert(generation, incarnation.as_str())?;
            let mut surplus = Vec::new();
            for start in starts.iter()?.rev().skip(MAX_STARTS) {
                surplus.push(start?.0.value());
            }
            for generation in surplus {
                starts.remove(generation)?;
            }
            Ok(())
        })?;
        let mut cache = self.cache();
        let surplus = (cache.history.starts.len() + 1).saturating_sub(MAX_STARTS);
        cache.history.starts.drain(..surplus);
        cache.history.starts.push((begun, incarnation));
        Ok(())
    }

    /// The identity of this agent now. Has no incarnation before [`Journal::begin`].
    pub fn identity(&self) -> AgentIdentity {
        let cache = self.cache();
        AgentIdentity {
            journal: cache.journal.clone(),
            incarnation: cache.history.current().to_owned(),
            generation: cache.history.generation,
        }
    }

    /// Whether the journal still has everything that this agent had written by the given point.
    pub fn remembers(&self, known: &AgentIdentity) -> bool {
        let cache = self.cache();
        cache.journal == known.journal && cache.history.contains(&known.incarnation, known.generation)
    }

    /// The coordinator group to which the agent is bound; `None` until a group has requested a change.
    pub fn group(&self) -> Option<String> {
        self.cache().group.clone()
    }

    /// Binds the agent to this group, so that it rejects all others. Changes nothing if it is already bound.
    pub fn bind_group(&self, group: &str) -> Result<Result<(), OtherGroup>, JournalError> {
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
        self.cache().group = Some(group.to_owned());
        Ok(Ok(()))
    }

    /// Releases the agent from its group, so that the next group that requests a change binds it. Returns the
    /// previous group.
    pub fn forget_group(&self) -> Result<Option<String>, JournalError> {
        let known = self.group();
        if known.is_some() {
            self.advance(|transaction, _| {
                transaction.open_table(META)?.remove(GROUP)?;
                // Another group counts its terms from the beginning.
                transaction.open_table(OPERATIONS)?.retain(|_, _| false)?;
                Ok(())
            })?;
            self.cache().group = None;
        }
        Ok(known)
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
        let mut cache = self.cache();
        cache.history.generation = cache.history.generation.max(generation);
        Ok(generation)
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_generation(transaction: &WriteTransaction) -> Result<u64, redb::Error> {
    let meta = transaction.open_table(META)?;
    let text = meta.get(GENERATION)?.map(|value| value.value().to_owned());
    let Some(text) = text else { return Ok(0) };
    text.parse().map_err(|_| redb::Error::Corrupted(format!("invalid generation \"{text}\"")))
}

/// Reads the journal's id and format, and creates them on first use. Opens all tables of this file.
pub(super) fn open(database: &Database) -> Result<(Mutex<Cache>, String), redb::Error> {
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
    let group = transaction.open_table(META)?.get_owned(GROUP)?.map(|group| group.value().to_owned());
    let mut starts = Vec::new();
    for start in transaction.open_table(STARTS)?.iter()? {
        let (began, incarnation) = start?;
        starts.push((began.value(), incarnation.value().to_owned()));
    }
    let history = History { starts, generation };
    Ok((Mutex::new(Cache { journal, history, group }), format))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(starts: &[(u64, &str)], generation: u64) -> History {
        let starts = starts.iter().map(|(began, name)| (*began, (*name).to_owned())).collect();
        History { starts, generation }
    }

    #[test]
    fn history_contains_only_its_own_points() {
        let history = history(&[(1, "a"), (5, "b"), (6, "c")], 9);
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
            assert_eq!(history.contains(incarnation, generation), on, "{incarnation} {generation}");
        }
        assert!(!History::default().contains("", 0));
    }

    /// Tries every history of events (a write, a restart, an image taken, the image restored). After each
    /// event it checks every point ever seen: the agent remembers a point exactly if it was never rolled
    /// back.
    #[test]
    fn agent_remembers_exactly_the_points_that_were_not_rolled_back() {
        let event = |history: &mut History, starts: &mut u32, restart: bool| {
            history.generation += 1;
            if restart {
                *starts += 1;
                history.starts.push((history.generation, starts.to_string()));
            }
        };
        for code in 0..4u32.pow(7) {
            let (mut now, mut starts) = (History::default(), 0);
            event(&mut now, &mut starts, true);
            let mut image = now.clone();
            // The points in order. The test compares the line with this truth.
            let mut lived = vec![(now.current().to_owned(), now.generation)];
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
                let point = (now.current().to_owned(), now.generation);
                lived.push(point.clone());
                seen.push(point);
                for (incarnation, generation) in &seen {
                    let truth = lived.contains(&(incarnation.clone(), *generation));
                    assert_eq!(
                        now.contains(incarnation, *generation),
                        truth,
                        "{code}: {incarnation} {generation}"
                    );
                }
            }
        }
    }
}
