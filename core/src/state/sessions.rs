//! Links and sessions of the web page. The log has only digests, so its contents cannot be used to log in.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::audit::Note;
use super::rejection::Rejection;

/// How long a link can be used.
pub const LINK_LIFE: SignedDuration = SignedDuration::from_mins(10);
/// Links and sessions of one user. One more ends the oldest.
const MAX_PER_USER: usize = 50;

/// As whom a browser acts, and until when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The name in the certificate that requested the link.
    pub name: String,
    /// False: a viewer.
    pub operator: bool,
    /// When it ends.
    pub ends: Timestamp,
}

/// A change of the sessions. Links and cookies are named by their digests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// This link will begin this session.
    Link(String, Session),
    /// A browser exchanges a link for a cookie.
    LogIn(String, String),
    /// The session of this cookie ends.
    LogOut(String),
    /// All sessions and links end.
    EndAll,
}

impl Change {
    /// The entry for the audit log. What viewers do has none, so that they push no action out.
    pub(super) fn note(&self) -> Option<Note> {
        match self {
            Change::Link(_, Session { operator: true, ends, .. }) => {
                Some(Note::new("web", "", "link", format!("until {ends:.0}")))
            }
            Change::EndAll => Some(Note::new("web", "", "sessions", "all terminated")),
            Change::Link(..) | Change::LogIn(..) | Change::LogOut(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    digest: String,
    /// When the link was made. None: it was used, and the digest is that of a cookie.
    linked: Option<Timestamp>,
    session: Session,
}

impl Entry {
    fn holds(&self, now: Timestamp) -> bool {
        now < self.session.ends && self.linked.is_none_or(|at| now.duration_since(at) < LINK_LIFE)
    }
}

/// All links and sessions, the oldest first. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sessions(Arc<Vec<Entry>>);

impl Sessions {
    /// The session that a link would begin.
    pub fn of_link(&self, digest: &str, now: Timestamp) -> Option<&Session> {
        self.find(digest, now).filter(|entry| entry.linked.is_some()).map(|entry| &entry.session)
    }

    /// The session of a cookie.
    pub fn of_cookie(&self, digest: &str, now: Timestamp) -> Option<&Session> {
        self.find(digest, now).filter(|entry| entry.linked.is_none()).map(|entry| &entry.session)
    }

    fn find(&self, digest: &str, now: Timestamp) -> Option<&Entry> {
        self.0.iter().find(|entry| entry.digest == digest && entry.holds(now))
    }

    pub(super) fn apply(&mut self, now: Timestamp, change: &Change) -> Result<(), Rejection> {
        let mut entries: Vec<Entry> = self.0.iter().filter(|entry| entry.holds(now)).cloned().collect();
        match change {
            Change::Link(digest, session) => {
                let own = |entry: &Entry| entry.session.name == session.name;
                let full = entries.iter().filter(|entry| own(entry)).count() >= MAX_PER_USER;
                if let Some(oldest) = entries.iter().position(own).filter(|_| full) {
                    entries.remove(oldest);
                }
                entries.push(Entry { digest: digest.clone(), linked: Some(now), session: session.clone() });
            }
            Change::LogIn(link, cookie) => {
                let unused = entries.iter_mut().find(|entry| entry.digest == *link && entry.linked.is_some());
                let entry = unused.ok_or(Rejection::LinkVoid)?;
                (entry.digest, entry.linked) = (cookie.clone(), None);
            }
            Change::LogOut(cookie) => entries.retain(|entry| entry.digest != *cookie),
            Change::EndAll => entries.clear(),
        }
        self.0 = Arc::new(entries);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_works_once_and_everything_expires() {
        let at = |minutes: i64| Timestamp::from_second(minutes * 60).unwrap();
        let session = Session { name: "alice".into(), operator: true, ends: at(60) };
        let link = |digest: &str| Change::Link(digest.into(), session.clone());
        let log_in = |link: &str| Change::LogIn(link.into(), "cookie".into());
        let mut all = Sessions::default();
        all.apply(at(0), &link("early")).unwrap();
        all.apply(at(5), &link("late")).unwrap();
        assert_eq!(all.of_cookie("late", at(5)), None, "a link is no cookie");
        assert_eq!(all.apply(at(10), &log_in("early")), Err(Rejection::LinkVoid));
        all.apply(at(10), &log_in("late")).unwrap();
        for used in ["late", "cookie"] {
            assert_eq!(all.apply(at(10), &log_in(used)), Err(Rejection::LinkVoid));
        }
        assert_eq!([59, 60].map(|minute| all.of_cookie("cookie", at(minute))), [Some(&session), None]);
        (0..MAX_PER_USER).for_each(|n| all.apply(at(20), &link(&n.to_string())).unwrap());
        assert_eq!((all.of_cookie("cookie", at(20)), all.0.len()), (None, MAX_PER_USER));
    }
}
