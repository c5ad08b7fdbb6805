//! What the steps do instead of their usual commands if the clusters replicate through pglogical.

use pgleap_proto::step::Action;
use pgleap_proto::step::action::Kind;

/// `None`: the usual commands apply.
pub(in crate::plan) fn comment(action: &Action) -> Option<&'static str> {
    Some(match action.kind.as_ref()? {
        Kind::Publish(_) => {
            "# in each database: create extension pglogical, and a replication set with all tables"
        }
        Kind::CreateMarker(create) if !create.inherited => {
            "# in each database: create the marker table, and the triggers that refuse DDL and replicate TRUNCATE"
        }
        Kind::CreateSlots(_) => "# in each database: create a logical slot with plugin pglogical_output",
        Kind::RecoverTo(_) => "# recover up to the restore point that follows the slots, and promote",
        Kind::CleanPromoted(_) => {
            "# roll back prepared transactions, and drop extension pglogical in each database"
        }
        Kind::Subscribe(_) => {
            "# in each database: create a pglogical subscription that copies no rows and starts at the LSN of the slots"
        }
        Kind::EnableSubscriptions(_) => "# in each database: enable the pglogical subscription",
        Kind::CatchUp(_) => "# wait until every slot has confirmed the old primary's present LSN",
        Kind::KeepTraffic(_) => {
            "# write heartbeats on the publisher, and advance the idle slots of the subscriber"
        }
        _ => return None,
    })
}
