//! What all kinds of pooler have in common.

use crate::node::Node;
use crate::traffic::pooler::Kind;
use crate::traffic::{Member, Pooler};

impl Pooler {
    /// The member to which it belongs, with its old node.
    pub fn member(&self) -> Option<(&Member, &Node)> {
        let Some(Kind::Pgbouncer(own)) = &self.kind else { return None };
        own.member.as_deref().and_then(|member| Some((member, member.old.as_ref()?)))
    }

    /// The endpoints that it uses instead of the addresses of the old and the new primary. Empty: that address.
    pub fn endpoints(&self) -> [&str; 2] {
        match &self.kind {
            Some(Kind::Pgbouncer(own)) => [&own.old_endpoint, &own.new_endpoint],
            Some(Kind::Pgcat(own)) => [&own.old_endpoint, &own.new_endpoint],
            Some(Kind::Pgdog(own)) => [&own.old_endpoint, &own.new_endpoint],
            Some(Kind::Hook(_)) | None => ["", ""],
        }
    }
}
