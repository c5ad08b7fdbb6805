//! What all kinds of pooler have in common.

use crate::traffic::Pooler;
use crate::traffic::pooler::Kind;

impl Pooler {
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
