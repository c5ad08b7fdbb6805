//! Replies to answered requests, so that a repeated request is not executed twice. Their number is
//! limited.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Reply;

/// How many replies are kept. A client retries a request within minutes, long before a thousand others.
pub const REQUESTS_KEPT: usize = 1000;

/// Replies by request id.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Requests {
    order: VecDeque<String>,
    replies: BTreeMap<String, Reply>,
}

impl Requests {
    /// The reply to an earlier request with this id.
    pub fn get(&self, id: &str) -> Option<&Reply> {
        self.replies.get(id)
    }

    /// Stores a reply and drops the oldest one when full.
    pub fn remember(&mut self, id: &str, reply: Reply) {
        if self.replies.insert(id.to_owned(), reply).is_none() {
            self.order.push_back(id.to_owned());
        }
        while self.order.len() > REQUESTS_KEPT {
            if let Some(oldest) = self.order.pop_front() {
                self.replies.remove(&oldest);
            }
        }
    }
}
