//! Adds a database to a plan, or removes one.

use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    CatchUp, CreateMarker, CreateSlots, DatabaseSlot, EnableSubscriptions, KeepTraffic, Publish, Rehearse,
    Subscribe, UpdateExtensions, Validate,
};
use pgleap_proto::traffic::SideDatabase;

use super::draft::reverse_tag;
use super::types::{Phase, Plan};

/// The list of databases in an action.
enum List<'a> {
    Names(&'a mut Vec<String>),
    Slots(&'a mut Vec<DatabaseSlot>),
    Pairs(&'a mut Vec<SideDatabase>),
}

impl Plan {
    /// The replicated databases.
    pub fn databases(&self) -> &[SideDatabase] {
        let list = self.steps.iter().find_map(|step| match &step.action.kind {
            Some(Kind::KeepTraffic(keep)) => Some(keep.cluster.as_ref()?.databases.as_slice()),
            _ => None,
        });
        list.unwrap_or_default()
    }

    /// Whether its databases can change. That needs the functions that copy tables.
    pub fn changes_databases(&self) -> bool {
        self.replicates_ddl() && self.repairs_gaps()
    }

    /// Whether the tables of a database may be split over several subscriptions.
    pub fn has_streams(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step.action.kind, Some(Kind::Subscribe(Subscribe { streams: Some(_), .. }))))
    }

    /// Names the slots of a new database.
    pub fn new_database(&self, name: &str, oid: u32) -> SideDatabase {
        let [forward_slot, reverse_slot] =
            [&self.tag, &reverse_tag(&self.tag)].map(|tag| format!("{tag}_{oid}"));
        SideDatabase { database: name.to_owned(), forward_slot, reverse_slot }
    }

    pub(crate) fn add_database(&mut self, added: &SideDatabase) {
        self.remove_database(&added.database);
        for (phase, list) in self.lists() {
            match list {
                List::Names(names) => names.push(added.database.clone()),
                List::Slots(slots) => slots.push(slot_of(added, phase)),
                List::Pairs(pairs) => pairs.push(added.clone()),
            }
        }
    }

    pub(crate) fn remove_database(&mut self, name: &str) {
        for (_, list) in self.lists() {
            match list {
                List::Names(names) => names.retain(|one| one != name),
                List::Slots(slots) => slots.retain(|one| one.database != name),
                List::Pairs(pairs) => pairs.retain(|one| one.database != name),
            }
        }
    }

    fn lists(&mut self) -> impl Iterator<Item = (Phase, List<'_>)> {
        self.steps.iter_mut().filter_map(|step| {
            let list = match step.action.kind.as_mut()? {
                Kind::Rehearse(Rehearse { databases, .. })
                | Kind::Publish(Publish { databases, .. })
                | Kind::CreateMarker(CreateMarker { databases, .. })
                | Kind::UpdateExtensions(UpdateExtensions { databases, .. }) => List::Names(databases),
                Kind::CreateSlots(CreateSlots { slots, .. })
                | Kind::Subscribe(Subscribe { slots, .. })
                | Kind::EnableSubscriptions(EnableSubscriptions { slots, .. })
                | Kind::CatchUp(CatchUp { slots, .. })
                | Kind::Validate(Validate { slots, .. }) => List::Slots(slots),
                Kind::FindPosition(find) => List::Slots(&mut find.slots),
                Kind::CleanCopy(copy) | Kind::ResumeCopy(copy) => List::Names(&mut copy.databases),
                Kind::CheckConversion(check) => List::Names(&mut check.databases),
                Kind::InitCopy(copy) | Kind::CopySchema(copy) | Kind::CopyRows(copy) => {
                    List::Pairs(&mut copy.cluster.as_mut()?.databases)
                }
                Kind::KeepTraffic(KeepTraffic { cluster, .. }) => {
                    List::Pairs(&mut cluster.as_mut()?.databases)
                }
                _ => return None,
            };
            Some((step.phase, list))
        })
    }
}

/// The slot that the steps of a phase use.
pub(crate) fn slot_of(database: &SideDatabase, phase: Phase) -> DatabaseSlot {
    let slot = if phase == Phase::Route { &database.reverse_slot } else { &database.forward_slot };
    DatabaseSlot { database: database.database.clone(), slot: slot.clone(), lsn: 0 }
}
