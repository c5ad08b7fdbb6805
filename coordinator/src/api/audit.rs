//! `audit`: shows the audit log. Also defines the audit entry of each kind of request.

use jiff::Timestamp;
use pgleap_common::tls::Peer;
use pgleap_core::state::Command;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::*;
use pgleap_proto::raft::{AddRequest, ListRequest, RemoveRequest, TransferRequest};
use pgleap_proto::traffic::Side;
use tonic::Status;

use super::Api;
use super::error::{invalid, refused};
use crate::raft::audit::Audited;
use pgleap_core::state::audit::{Entry, Note};

impl Api {
    /// Records a consent or a result for the report of an operation or rollout.
    pub(super) async fn record(&self, peer: &Peer, note: Note) -> Result<(), Status> {
        self.raft.propose(&peer.to_string(), None, Command::Audit { note }).await.map(drop).map_err(refused)
    }

    pub(super) async fn show_audit(&self, request: AuditRequest) -> Result<AuditReply, Status> {
        let AuditRequest { since, name } = request;
        let since: Option<Timestamp> = match since.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| {
                let error = Diagnostic::unspecified(format!("invalid timestamp \"{text}\""));
                invalid(error.with_hint("Use a form such as 2026-11-27T18:00:00Z."))
            })?),
        };
        let state = self.raft.read().await.map_err(refused)?.state;
        let wanted = |entry: &Entry| {
            let Note { cluster, subject, .. } = &entry.note;
            since.is_none_or(|since| entry.last >= since)
                && (name.is_empty() || *cluster == name || *subject == name)
        };
        let entries =
            state.audit.entries().filter(|entry| wanted(entry)).map(|entry| present(entry)).collect();
        Ok(AuditReply { entries, forgotten: state.audit.forgotten })
    }
}

fn present(entry: &Entry) -> AuditEntry {
    let Entry { index, at, last, by, note, request_id } = entry.clone();
    let Note { verb, cluster, subject, detail, refused, count } = note;
    AuditEntry {
        index,
        at: at.to_string(),
        last: last.to_string(),
        by,
        verb,
        cluster,
        subject,
        detail,
        request_id,
        result: if refused.is_some() { "refused" } else { "accepted" }.to_owned(),
        reason: refused.unwrap_or_default(),
        count,
    }
}

/// The verb and subject of each request, and its id if it has one.
macro_rules! audited {
    ($($request:ty: $verb:expr, $subject:expr $(, $detail:expr)? $(, @ $id:ident)?;)*) => {$(
        impl Audited for $request {
            fn note(&self) -> Note {
                let _detail = String::new();
                $(let _detail: String = $detail(self);)?
                Note::new($verb(self), "", &$subject(self), _detail)
            }
            $(fn request_id(&self) -> &str {
                &self.$id
            })?
        }
    )*};
}

audited! {
    ApplyFleetRequest: |_| "fleet apply", |_| "fleet file", |r: &Self| r.source.clone(), @request_id;
    ShowFleetRequest: |_| "fleet show", |_| "fleet file";
    CheckRequest: |_| "check", |r: &Self| r.cluster.clone();
    PlanRequest: |_| "plan", |r: &Self| r.cluster.clone();
    StartRequest: |_| "start", |r: &Self| r.cluster.clone(), @request_id;
    StartRolloutRequest: |_| "start", |r: &Self| if r.all { "all clusters".to_owned() } else { r.clusters.join(" ") }, @request_id;
    HoldRequest: |_| "hold", |r: &Self| r.name.clone(), |r: &Self| r.at.clone(), @request_id;
    ProceedRequest: |_| "proceed", |r: &Self| r.name.clone(), @request_id;
    StatusRequest: |_| "status", |r: &Self| r.name.clone();
    EventsRequest: |_| "events", |r: &Self| r.name.clone();
    EvidenceRequest: |_| "evidence", |r: &Self| r.name.clone();
    CompareStatementsRequest: |_| "statements", |r: &Self| r.name.clone(), |r: &Self| Vec::from_iter([(!r.sql.is_empty(), "with SQL to run"), (r.sample_seconds > 0, "--sample"), (r.forget, "--forget")].into_iter().filter_map(|(is_set, text)| is_set.then_some(text))).join(", ");
    DiffRequest: |_| "diff", |r: &Self| r.name.clone();
    ValidateRequest: |_| "validate", |r: &Self| r.name.clone(), |r: &Self| r.tables.join(", ");
    SetDatabaseRequest: |_| "database", |r: &Self| r.name.clone(), |r: &Self| format!("{:?} {}", r.goal(), r.database);
    ResyncRequest: |_| "resync", |r: &Self| r.name.clone(), |r: &Self| r.tables.join(", ");
    pgleap_proto::fleet::DdlRequest: |_| "ddl", |r: &Self| r.name.clone(), |r: &Self| match r.action() {
        pgleap_proto::agent::DdlAction::Run => format!("run {} bytes in database {:.63}", r.script.len(), r.database),
        action => format!("{action:?} {}", r.id).to_lowercase(),
    };
    ThrottleRequest: |_| "throttle", |r: &Self| r.name.clone(), |r: &Self| match r.bytes_per_second {
        0 => "off".to_owned(),
        rate => format!("{rate} bytes/s"),
    };
    CancelRequest: |_| "cancel", |r: &Self| r.name.clone(), @request_id;
    RetryRequest: |_| "retry", |r: &Self| r.name.clone(), @request_id;
    ConvertRequest: |_| "convert", |r: &Self| r.name.clone(), |r: &Self| r.node.clone(), @request_id;
    AbandonRequest: |_| "abandon", |r: &Self| r.name.clone(), |r: &Self| format!("host {}", r.host), @request_id;
    SwitchReadsRequest: |_| "switch-reads", |r: &Self| r.name.clone(), |r: &Self| format!("{} %", r.percent), @request_id;
    TrySwitchoverRequest: |r: &Self| if r.to() == Side::Old { "reverse --dry-run" } else { "switchover --dry-run" }, |r: &Self| r.name.clone(), |r: &Self| r.accept.join(", ");
    SwitchoverRequest: |r: &Self| if r.to() == Side::Old { "reverse" } else { "switchover" }, |r: &Self| r.name.clone(), |r: &Self| r.accept.join(", "), @request_id;
    FinishRequest: |_| "finish", |r: &Self| r.name.clone(), @request_id;
    ListDeletionsRequest: |_| "list deletions", |r: &Self| super::deletions::subject(r).to_owned();
    ReportRequest: |_| "report", |r: &Self| r.name.clone();
    AuditRequest: |_| "audit", |r: &Self| r.name.clone();
    ListRequest: |_| "members list", |_| "members";
    AddRequest: |_| "members add", |r: &Self| format!("member {}", r.member), |r: &Self| r.address.clone(), @request_id;
    RemoveRequest: |_| "members remove", |r: &Self| format!("member {}", r.member), @request_id;
    TransferRequest: |_| "members transfer", |r: &Self| format!("member {}", r.to), @request_id;
}
