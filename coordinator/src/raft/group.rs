//! The members as the group agrees on them: their numbers, addresses and data directories.
//!
//! Raft itself knows only numbers. Addresses and identities travel in the context of its configuration
//! changes and are stored in the snapshot next to the state. Every data directory has a random identity. If a
//! member's identity differs from the one that the group knows, the member has lost its disk, and with it
//! votes and entries on which the others rely.

use std::io::Write;

use jiff::Timestamp;
use pgleap_proto::raft::{Change, Group, Hello, Image, Member};
use prost::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::error::{MembershipError, RaftError};
use pgleap_core::state::State;
use pgleap_core::state::audit::Note;

/// The max members that a group may have. More would only make it slower.
const MAX_MEMBERS: usize = 7;
/// How many changes are remembered by their request id.
const REQUESTS_KEPT: usize = 64;
/// How many identities of removed data directories are remembered.
const REMOVED_KEPT: usize = 256;

/// A requested membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Expect a new member.
    Add {
        /// Its number.
        member: u64,
        /// The address at which others will reach it.
        address: String,
    },
    /// A new member has started, with this data directory.
    Join {
        /// Its number.
        member: u64,
        /// Identity of its data directory.
        identity: String,
        /// The address at which others reach it.
        address: String,
    },
    /// The member has caught up: let it vote.
    Promote {
        /// Its number.
        member: u64,
    },
    /// The member has a new address.
    Moved {
        /// Its number.
        member: u64,
        /// The new address.
        address: String,
    },
    /// Remove the member.
    Remove {
        /// Its number.
        member: u64,
    },
}

/// Who requested a change, and when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    /// Role and name.
    pub(super) by: String,
    /// Identifies the request, so that a repeated one is executed once. Empty: there is none.
    pub(super) request_id: String,
    /// The time of the request. None: the change is automatic, and gets no audit entry.
    pub(super) at: Option<Timestamp>,
}

impl Origin {
    /// A change that a member makes automatically.
    pub(super) fn automatic(by: &str) -> Origin {
        Origin { by: by.to_owned(), request_id: String::new(), at: None }
    }
}

/// The audit entry for a configuration change. Both are one entry of the log. None: the change is automatic.
pub(super) fn audited(entry: &ConfChange) -> Option<(Origin, Note)> {
    let change = Change::decode(entry.context.as_ref()).ok()?;
    let (member, at) = (change.member?, change.at.parse().ok()?);
    let verb = match entry.get_change_type() {
        ConfChangeType::RemoveNode => "members remove",
        ConfChangeType::AddLearnerNode if member.identity.is_empty() => "members add",
        _ => "members join",
    };
    let note = Note::new(verb, "", &format!("member {}", member.id), member.address);
    Some((Origin { by: change.by, request_id: change.request_id, at: Some(at) }, note))
}

/// Finds a member by its number.
pub(super) fn find(group: &Group, id: u64) -> Option<&Member> {
    group.members.iter().find(|member| member.id == id)
}

/// Turns a request into a configuration change. None: the group is already as requested.
///
/// `leader` is the member that decides. `alive` are the voters that it heard from lately, including itself.
pub(super) fn change(
    group: &Group,
    leader: u64,
    alive: &[u64],
    request: &MembershipChange,
) -> Result<Option<(ConfChangeType, Member)>, MembershipError> {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    let known = |id: &u64| find(group, *id).ok_or(MembershipError::Unknown(*id));
    let kind = |member: &Member| if member.voter { AddNode } else { AddLearnerNode };
    match request {
        MembershipChange::Add { member: id, address } => {
            if let Some(member) = find(group, *id) {
                let same = member.address == *address && member.identity.is_empty();
                return if same { Ok(None) } else { Err(MembershipError::Exists(member.clone())) };
            }
            if *id == 0 {
                return Err(MembershipError::Number);
            }
            if group.members.len() >= MAX_MEMBERS {
                return Err(MembershipError::Full);
            }
            if let Some(other) = group.members.iter().find(|m| m.address == *address) {
                return Err(MembershipError::AddressTaken(other.clone()));
            }
            let local = |m: &&Member| local_only(&m.address) && !local_only(address);
            if let Some(local) = group.members.iter().find(local) {
                return Err(MembershipError::LocalAddress(local.clone()));
            }
            let member = Member { id: *id, address: address.clone(), identity: String::new(), voter: false };
            Ok(Some((AddLearnerNode, member)))
        }
        MembershipChange::Join { member: id, identity, address } => {
            let member = known(id)?;
            if group.removed.contains(identity) {
                return Err(MembershipError::Removed(*id));
            }
            if member.identity == *identity {
                return Ok(None);
            }
            if !member.identity.is_empty() {
                return Err(MembershipError::LostDisk(member.clone()));
            }
            let joined = Member { identity: identity.clone(), address: address.clone(), ..member.clone() };
            Ok(Some((AddLearnerNode, joined)))
        }
        MembershipChange::Promote { member: id } => {
            let member = known(id)?;
            Ok((!member.voter).then(|| (AddNode, Member { voter: true, ..member.clone() })))
        }
        MembershipChange::Moved { member: id, address } => {
            let member = known(id)?;
            let moved = Member { address: address.clone(), ..member.clone() };
            Ok((moved != *member).then(|| (kind(member), moved)))
        }
        MembershipChange::Remove { member: id } => {
            let member = known(id)?;
            if *id == leader {
                return Err(MembershipError::RemovesLeader(*id));
            }
            let rest = group.members.iter().filter(|m| m.voter && m.id != *id);
            let (all, up) =
                rest.fold((0, 0), |(all, up), m| (all + 1, up + usize::from(alive.contains(&m.id))));
            if member.voter && up <= all / 2 {
                return Err(MembershipError::NoMajority { member: *id, all, up });
            }
            Ok(Some((RemoveNode, member.clone())))
        }
    }
}

/// The log entry that makes the change.
pub(super) fn entry(kind: ConfChangeType, change: &Change) -> ConfChange {
    let mut entry = ConfChange::default();
    entry.set_change_type(kind);
    entry.node_id = change.member.as_ref().map(|member| member.id).unwrap_or_default();
    entry.context = change.encode_to_vec().into();
    entry
}

/// Applies an entry to the group. An entry without our context, which only tests write, changes nothing here.
pub(super) fn apply(group: &mut Group, index: u64, entry: &ConfChange) {
    let Ok(Change { member: Some(member), request_id, .. }) = Change::decode(entry.context.as_ref()) else {
        return;
    };
    group.as_of = index;
    group.members.retain(|m| m.id != member.id);
    if entry.get_change_type() == ConfChangeType::RemoveNode {
        if !member.identity.is_empty() {
            keep(&mut group.removed, member.identity, REMOVED_KEPT);
        }
    } else {
        group.members.push(member);
        group.members.sort_by_key(|m| m.id);
    }
    if !request_id.is_empty() {
        keep(&mut group.requests, request_id, REQUESTS_KEPT);
    }
}

fn keep(list: &mut Vec<String>, item: String, max: usize) {
    list.push(item);
    list.drain(..list.len().saturating_sub(max));
}

/// A member that this one has not read about in its own log yet. Number and address are the member's own
/// claim.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct UnlistedMember {
    member: Member,
    /// The log index of its group, which is newer than this member's.
    as_of: u64,
}

/// Whether a stream that begins with `hello` may bring messages to the member `me` with the data directory
/// `identity`.
///
/// A member that was down does not know the members that joined meanwhile, perhaps as replacements.
/// They may need its vote before it can read about them. So it accepts a sender whose group is newer, and
/// answers it at the address that it names. A member that lost its disk cannot claim a newer group: it has
/// none until it has joined.
pub(super) fn admit(
    group: &Group,
    me: u64,
    identity: &str,
    hello: &Hello,
) -> Result<Option<UnlistedMember>, MembershipError> {
    if hello.to != me || hello.to_identity != identity {
        return Err(MembershipError::WrongRecipient { expected: hello.to, member: me });
    }
    if group.id.is_empty() || group.id != hello.group {
        return Err(MembershipError::OtherGroup(me));
    }
    if group.removed.contains(&hello.from_identity) {
        return Err(MembershipError::Removed(hello.from));
    }
    let Hello { from: id, from_identity: identity, address, as_of, .. } = hello.clone();
    let newer = as_of > group.as_of;
    match find(group, id) {
        Some(known) if known.identity == identity => Ok(None),
        Some(known) if !newer => Err(MembershipError::LostDisk(known.clone())),
        _ => {
            let member = Member { id, address, identity, voter: false };
            Ok(newer.then_some(UnlistedMember { member, as_of }))
        }
    }
}

/// Remembers an unlisted member, and forgets those that are in the log by now.
pub(super) fn add_unlisted(
    unlisted_members: &mut Vec<UnlistedMember>,
    group: &Group,
    unlisted: UnlistedMember,
) {
    unlisted_members.retain(|other| other.member.id != unlisted.member.id);
    unlisted_members.push(unlisted);
    unlisted_members.retain(|unlisted| unlisted.as_of > group.as_of);
}

/// The group including unlisted members: all members that this one replies to.
pub(super) fn with(group: &Group, unlisted_members: &[UnlistedMember]) -> Group {
    let mut group = group.clone();
    for UnlistedMember { member, .. } in
        unlisted_members.iter().filter(|unlisted| unlisted.as_of > group.as_of)
    {
        group.members.retain(|other| other.id != member.id);
        group.members.push(member.clone());
    }
    group
}

/// The other members that this one sends messages to. A member that has not joined is left out: it looks the
/// same as one that lost its disk.
pub(super) fn others(group: &Group, member: u64) -> impl Iterator<Item = &Member> {
    group.members.iter().filter(move |other| other.id != member && !other.identity.is_empty())
}

/// The first packet of a stream from `from` to another member.
pub(super) fn hello(group: &Group, from: u64, identity: &str, address: &str, to: &Member) -> Hello {
    Hello {
        group: group.id.clone(),
        from,
        from_identity: identity.to_owned(),
        to: to.id,
        to_identity: to.identity.clone(),
        address: address.to_owned(),
        as_of: group.as_of,
    }
}

/// The bytes of a snapshot, an [`Image`].
pub(super) fn image(group: &Group, state: &State) -> Result<Vec<u8>, RaftError> {
    let mut body = Vec::new();
    let mut bytes = write_image(group, state, &mut body)?;
    bytes.append(&mut body);
    Ok(bytes)
}

/// Writes the second part of an [`Image`], the state, to `body`, and returns the first part. The state may
/// take tens of megabytes, and its length, which comes before it, is known only afterwards.
pub(super) fn write_image(group: &Group, state: &State, body: impl Write) -> Result<Vec<u8>, RaftError> {
    /// The tag of `Image.state`. A length follows it.
    const STATE: u8 = 2 << 3 | 2;
    let mut body = Counted { to: body, bytes: 0 };
    state.write_snapshot(&mut body).map_err(RaftError::Encode)?;
    let mut head = Image { group: Some(group.clone()), state: Vec::new() }.encode_to_vec();
    head.push(STATE);
    prost::encode_length_delimiter(body.bytes, &mut head).map_err(|e| RaftError::Image(e.to_string()))?;
    Ok(head)
}

/// Counts the bytes that it passes on.
struct Counted<W> {
    to: W,
    bytes: usize,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.to.flush()
    }
}

/// Reads the bytes that [`image`] wrote.
pub(super) fn read_image(bytes: &[u8]) -> Result<(Group, State), RaftError> {
    let image = Image::decode(bytes).map_err(|e| RaftError::Image(e.to_string()))?;
    Ok((image.group.unwrap_or_default(), State::restore(&image.state)?))
}

/// Whether other hosts cannot reach this address: it is a loopback address, or one that stands for all
/// addresses.
fn local_only(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost"
        || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streamed_image_equals_the_protobuf_message() {
        let state = State { applied: 7, ..State::default() };
        let group = group(vec![member(1, "a", true)]);
        let bytes = image(&group, &state).unwrap();
        let read = Image::decode(bytes.as_slice()).unwrap();
        assert_eq!((read.group, read.state), (Some(group), state.snapshot().unwrap()));
    }

    fn member(id: u64, identity: &str, voter: bool) -> Member {
        Member { id, address: format!("127.0.0.1:{id}"), identity: identity.into(), voter }
    }

    fn group(members: Vec<Member>) -> Group {
        Group { id: "g".into(), members, ..Group::default() }
    }

    fn request(
        group: &Group,
        request: MembershipChange,
    ) -> Result<Option<(ConfChangeType, Member)>, MembershipError> {
        change(group, 1, &[1, 2], &request)
    }

    #[test]
    fn a_number_is_bound_to_one_data_directory_until_it_is_removed() {
        let mut group = group(vec![member(1, "a", true), member(2, "", false)]);
        let join = |identity: &str| MembershipChange::Join {
            member: 2,
            identity: identity.into(),
            address: "h:1".into(),
        };
        let (kind, joined) = request(&group, join("b")).unwrap().unwrap();
        apply(&mut group, 1, &entry(kind, &Change { member: Some(joined), ..Change::default() }));
        assert_eq!(request(&group, join("b")), Ok(None));
        assert!(matches!(request(&group, join("c")), Err(MembershipError::LostDisk(_))));
        let (kind, gone) = request(&group, MembershipChange::Remove { member: 2 }).unwrap().unwrap();
        apply(&mut group, 1, &entry(kind, &Change { member: Some(gone), ..Change::default() }));
        assert_eq!(request(&group, join("b")), Err(MembershipError::Unknown(2)));
        let add = MembershipChange::Add { member: 2, address: "127.0.0.1:2".into() };
        let (kind, added) = request(&group, add.clone()).unwrap().unwrap();
        apply(&mut group, 1, &entry(kind, &Change { member: Some(added), ..Change::default() }));
        assert_eq!(request(&group, add), Ok(None));
        assert_eq!(request(&group, join("b")), Err(MembershipError::Removed(2)));
        assert!(request(&group, join("c")).unwrap().is_some());
    }

    #[test]
    fn removal_that_loses_the_quorum_is_refused() {
        let three = group(vec![member(1, "a", true), member(2, "b", true), member(3, "c", true)]);
        // Member 3 is down, so it can be removed, but member 2 cannot.
        assert!(request(&three, MembershipChange::Remove { member: 3 }).unwrap().is_some());
        let refused = request(&three, MembershipChange::Remove { member: 2 });
        assert_eq!(refused, Err(MembershipError::NoMajority { member: 2, all: 2, up: 1 }));
        assert_eq!(
            request(&three, MembershipChange::Remove { member: 1 }),
            Err(MembershipError::RemovesLeader(1))
        );
    }

    fn hello_of(from: u64, identity: &str, as_of: u64) -> Hello {
        Hello {
            group: "g".into(),
            from,
            from_identity: identity.into(),
            to: 1,
            to_identity: "a".into(),
            address: "there:1".into(),
            as_of,
        }
    }

    #[test]
    fn streams_are_admitted_by_identity() {
        let mut group = group(vec![member(1, "a", true), member(2, "b", true)]);
        group.removed.push("old".into());
        group.as_of = 7;
        let admit = |hello: &Hello| admit(&group, 1, "a", hello);
        assert_eq!(admit(&hello_of(2, "b", 7)), Ok(None));
        assert_eq!(admit(&hello_of(3, "new", 7)), Ok(None));
        assert!(matches!(admit(&hello_of(2, "x", 7)), Err(MembershipError::LostDisk(_))));
        assert_eq!(admit(&hello_of(3, "old", 8)), Err(MembershipError::Removed(3)));
        let other_disk = Hello { to_identity: "z".into(), ..hello_of(2, "b", 7) };
        assert!(matches!(admit(&other_disk), Err(MembershipError::WrongRecipient { .. })));
        let other_group = Hello { group: "h".into(), ..hello_of(2, "b", 7) };
        assert_eq!(admit(&other_group), Err(MembershipError::OtherGroup(1)));
    }

    #[test]
    fn unlisted_member_is_admitted_until_the_log_catches_up() {
        let mut group = group(vec![member(1, "a", true), member(2, "b", true)]);
        group.as_of = 7;
        let mut unlisted_members = Vec::new();
        for (id, identity) in [(2, "x"), (3, "y")] {
            let unlisted = admit(&group, 1, "a", &hello_of(id, identity, 8)).unwrap().unwrap();
            add_unlisted(&mut unlisted_members, &group, unlisted);
        }
        let answered = |group: &Group| {
            let known = with(group, &unlisted_members);
            others(&known, 1).map(|other| other.identity.clone()).collect::<Vec<_>>()
        };
        assert_eq!(answered(&group), ["x", "y"]);
        group.as_of = 8;
        assert_eq!(answered(&group), ["b"]);
    }

    #[test]
    fn local_address_prevents_adding_a_remote_member() {
        let one = group(vec![member(1, "a", true)]);
        let add = |address: &str| request(&one, MembershipChange::Add { member: 2, address: address.into() });
        assert!(matches!(add("db2:7430"), Err(MembershipError::LocalAddress(_))));
        assert!(add("127.0.0.1:7431").unwrap().is_some());
    }
}
