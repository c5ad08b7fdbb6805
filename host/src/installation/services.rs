//! Decides which ports HAProxy's servers should have. Their addresses never change.

use pgleap_proto::side::Side;
use pgleap_system::installation::{Backend, Member, Serves};

use super::members::{Occupant, Seen};

/// The ports of one server. A pooler's own port is not among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ports {
    pub server: Option<u16>,
    pub check: u16,
}

/// What the decision depends on.
pub(super) struct Situation<'a> {
    pub writer: Side,
    pub members: &'a [Member],
    pub seen: &'a Seen,
}

impl<'a> Situation<'a> {
    /// The record is outdated on a host that has missed a switchover. Only a cluster that accepts writes takes the old ports.
    pub fn new(recorded: Side, members: &'a [Member], seen: &'a Seen) -> Situation<'a> {
        let is_finishing = seen.values().any(|host| host.occupant >= Occupant::NewPatroni);
        Situation { writer: if is_finishing { Side::New } else { recorded }, members, seen }
    }

    /// A host that is down during the finish returns with the old ports.
    fn occupant(&self, member: &Member) -> Occupant {
        let own = self.seen.get(&member.host).map(|host| host.occupant).unwrap_or_default();
        let is_finished = self.seen.values().any(|host| host.occupant == Occupant::New);
        if own == Occupant::Nobody && is_finished { Occupant::New } else { own }
    }

    /// The port of the new node beside this member.
    pub fn new_port(&self, member: &Member) -> u16 {
        if self.occupant(member) == Occupant::New { member.old.port } else { member.new.port }
    }

    /// `is_stranded`: none of the backend's servers passes the check of an old member.
    pub fn ports(&self, backend: &Backend, member: &Member, is_stranded: bool) -> Ports {
        let occupant = self.occupant(member);
        let follows = match (backend.is_direct, backend.serves) {
            _ if self.writer == Side::Old => false,
            // A borrowed member is the only new node, so the old standbys keep serving these clients.
            (true, Serves::Standbys) if self.members.iter().filter(|one| one.is_seeded).count() < 2 => {
                occupant != Occupant::Old
            }
            (true, _) => true,
            // The poolers follow by themselves. Other checks would disconnect writers if the leaders' hosts differ.
            (false, Serves::Primary) => is_stranded && !self.seen.values().any(|host| host.leads_old),
            (false, _) => false,
        };
        let has_own_rest_port = follows && occupant < Occupant::NewPatroni;
        Ports {
            server: backend.is_direct.then(|| if follows { self.new_port(member) } else { member.old.port }),
            check: if has_own_rest_port { member.new.rest_port } else { member.old.rest_port },
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pgleap_proto::node::Patroni;
    use pgleap_system::installation::Listener;

    use super::super::members::Host;
    use super::Occupant::{New, NewPatroni, Nobody, Old};
    use super::*;

    pub fn member(host: &str, is_seeded: bool) -> Member {
        let at =
            |port, rest_port| Listener { address: host.into(), port, rest_port, patroni: Patroni::default() };
        Member { host: host.into(), old: at(5432, 8008), new: at(5433, 8009), is_seeded }
    }

    /// The ports of host `a`. The old member on `b` leads if it responds.
    fn ports(writer: Side, kind: (bool, Serves), occupants: [Occupant; 2], is_b_seeded: bool) -> (u16, u16) {
        let host =
            |occupant, leads: bool| Host { occupant, leads_old: leads && occupant == Old, leads_new: false };
        let seen = [("a".into(), host(occupants[0], false)), ("b".into(), host(occupants[1], true))].into();
        let members = [member("a", true), member("b", is_b_seeded)];
        let backend = Backend { name: String::new(), is_direct: kind.0, serves: kind.1, servers: Vec::new() };
        let found = Situation::new(writer, &members, &seen).ports(&backend, &members[0], true);
        (found.server.unwrap_or(0), found.check)
    }

    #[test]
    fn direct_service_follows_through_the_finish() {
        let direct = (true, Serves::Primary);
        assert_eq!(ports(Side::Old, direct, [Old, Old], true), (5432, 8008));
        for (occupants, expected) in [
            ([Old, Old], (5433, 8009)),
            ([Nobody, Nobody], (5433, 8009)),
            ([NewPatroni, Old], (5433, 8008)),
            ([NewPatroni, New], (5433, 8008)),
            ([New, New], (5432, 8008)),
            ([Nobody, New], (5432, 8008)),
        ] {
            assert_eq!(ports(Side::New, direct, occupants, true), expected, "{occupants:?}");
        }
    }

    #[test]
    fn host_that_has_missed_the_switchover_follows_in_the_finish() {
        assert_eq!(ports(Side::Old, (true, Serves::Primary), [Old, NewPatroni], true), (5433, 8009));
    }

    #[test]
    fn readers_stay_while_the_new_cluster_has_no_standby() {
        assert_eq!(ports(Side::New, (true, Serves::Standbys), [Old, Old], false), (5432, 8008));
        assert_eq!(ports(Side::New, (true, Serves::Standbys), [Old, Old], true), (5433, 8009));
        assert_eq!(ports(Side::New, (true, Serves::Any), [Old, Old], false), (5433, 8009));
    }

    #[test]
    fn pooled_writers_follow_the_new_leader_only_without_an_old_one() {
        assert_eq!(ports(Side::New, (false, Serves::Primary), [Old, Old], true), (0, 8008));
        assert_eq!(ports(Side::New, (false, Serves::Primary), [Old, Nobody], true), (0, 8009));
        assert_eq!(ports(Side::Old, (false, Serves::Primary), [Old, Nobody], true), (0, 8008));
        assert_eq!(ports(Side::New, (false, Serves::Any), [Old, Nobody], true), (0, 8008));
    }
}
