//! PURE: logins of poolers that work on the leader that clients leave, and would fail on the other one.
//!
//! No login is tried: the other leader is closed to clients, or does not exist yet. Agents compare the logins with the rules
//! that it will have. Whatever is not certain counts as working.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_common::quote::ident;
use pgleap_proto::SOCKET;
use pgleap_proto::agent::{Admission, AdmissionFacts, Arrival, Login, PoolerLogins, Route, SessionFacts};
use serde::{Deserialize, Serialize};

/// What the agents have said about one move.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Logins {
    /// Of all poolers that tell.
    pub poolers: Vec<PoolerLogins>,
    /// The sessions on the leader that clients leave.
    pub sessions: Vec<SessionFacts>,
    /// What that leader says about [`Logins::arrivals_before`].
    pub source: AdmissionFacts,
    /// What the other one says about [`Logins::arrivals_after`].
    pub target: AdmissionFacts,
    /// The poolers that do not tell.
    #[serde(default)]
    pub silent: Vec<String>,
}

/// A login that would fail, or may.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Refusal {
    pub(crate) why: String,
    pub(crate) cure: String,
}

impl Logins {
    fn each(&self) -> impl Iterator<Item = (&PoolerLogins, &Login)> {
        self.poolers.iter().flat_map(|pooler| pooler.logins.iter().map(move |login| (pooler, login)))
    }

    /// The logins as the leader that clients leave sees them.
    pub(crate) fn arrivals_before(&self) -> Vec<Arrival> {
        self.each().map(|(pooler, login)| self.arrivals(pooler, login).0).collect()
    }

    /// The logins as the other leader will see them.
    pub(crate) fn arrivals_after(&self) -> Vec<Arrival> {
        let each = self.each().zip(&self.source.admissions).map(|((pooler, login), known)| Arrival {
            groups: known.role.as_ref().map(|role| role.groups.clone()).unwrap_or_default(),
            ..self.arrivals(pooler, login).1
        });
        each.collect()
    }

    fn arrivals(&self, pooler: &PoolerLogins, login: &Login) -> (Arrival, Arrival) {
        let (before, after) =
            (login.before.clone().unwrap_or_default(), login.after.clone().unwrap_or_default());
        let is_own = |session: &&SessionFacts| {
            pooler.server_pids.contains(&session.pid) && !session.client_addr.is_empty()
        };
        let seen =
            self.sessions.iter().find(is_own).and_then(|session| session.client_addr.split('/').next());
        let arrival = |route: &Route, address: &str| Arrival {
            user: login.user.clone(),
            database: login.database.clone(),
            address: address.to_owned(),
            same_host: route.same_host && route.address == address,
            groups: Vec::new(),
        };
        let (today, then) = addresses(&before, &after, seen);
        (arrival(&before, today), arrival(&after, then))
    }

    /// Why logins were not compared, and the cure.
    pub(crate) fn gap(&self) -> Option<Refusal> {
        let leaders = [("the leader that clients leave", &self.source), ("the other leader", &self.target)];
        let count = self.each().count();
        let leader = leaders.into_iter().find(|(_, facts)| facts.admissions.len() < count);
        let poolers = self.silent.iter().map(|name| format!("pooler {name}"));
        let unknown: Vec<String> =
            poolers.chain(leader.map(|(leader, _)| format!("the rules of {leader}"))).collect();
        (!unknown.is_empty()).then(|| Refusal {
            why: format!(
                "not every login of a pooler was compared, since nothing is known of {}",
                unknown.join(", ")
            ),
            cure: "see that the pooler answers and that the agents run this release; their logs say more"
                .to_owned(),
        })
    }

    /// Each refusal once, with the names of its poolers.
    pub(crate) fn refusals(&self) -> BTreeMap<Refusal, BTreeSet<&str>> {
        let mut found: BTreeMap<Refusal, BTreeSet<&str>> = BTreeMap::new();
        for ((pooler, login), (today, then)) in
            self.each().zip(self.source.admissions.iter().zip(&self.target.admissions))
        {
            let (before, after) = self.arrivals(pooler, login);
            let Some(role) = &today.role else { continue };
            let so_far = method(today, uses_tls(pooler, &before, &self.source));
            if so_far == "reject" {
                continue;
            }
            let of_rules = || {
                let tls = uses_tls(pooler, &after, &self.target);
                let asked = Some(method(then, tls)).filter(|asked| *asked != so_far)?;
                let (what, instead) = obstacle(asked, pooler, login, &role.encryption)?;
                Some(self.by_rules(&after, tls, &what, instead))
            };
            for refusal in self.by_tls(pooler, login, &after).into_iter().chain(of_rules()) {
                found.entry(refusal).or_default().insert(&pooler.name);
            }
        }
        found
    }

    fn by_tls(&self, pooler: &PoolerLogins, login: &Login, after: &Arrival) -> Option<Refusal> {
        let mode = pooler.sslmode.as_str();
        if after.address == SOCKET || !["require", "verify-ca", "verify-full"].contains(&mode) {
            return None;
        }
        if self.target.ssl == Some(false) {
            let why = format!("it connects with sslmode {mode}, and the other leader has ssl = off");
            return Some(Refusal {
                why,
                cure: "give that leader a certificate, and set ssl = on".to_owned(),
            });
        }
        let (certificate, host) = (self.target.certificate.as_ref()?, &login.after.as_ref()?.host);
        let is_trusted = pooler.authorities.is_empty()
            || certificate.issuers.iter().any(|issuer| pooler.authorities.contains(issuer));
        if mode != "require" && !is_trusted {
            let issuer = certificate.issuers.first()?;
            let why = format!(
                "it connects with sslmode {mode}, and does not trust {issuer}, who has signed the other leader's certificate"
            );
            return Some(Refusal {
                why,
                cure: "add that CA to the pooler's file of CAs, and RELOAD".to_owned(),
            });
        }
        (mode == "verify-full" && !certificate.names.iter().any(|name| is_name_of(name, host))).then(|| {
            Refusal {
                why: format!(
                    "it connects with sslmode {mode} to {host}, and the other leader's certificate is for {}",
                    certificate.names.join(", ")
                ),
                cure: format!("give that leader a certificate for {host}"),
            }
        })
    }

    fn by_rules(&self, after: &Arrival, tls: bool, what: &str, instead: &str) -> Refusal {
        let Arrival { user, database, address, .. } = after;
        let (kind, with) = if tls { ("hostssl", "with") } else { ("host", "without") };
        let names = format!("{} {}", ident(database), ident(user));
        let (from, line) = match address.as_str() {
            SOCKET => ("over the unix socket".to_owned(), format!("local {names}")),
            "" => (format!("{with} TLS"), format!("{kind} {names} ADDRESS")),
            address => {
                let bits = if address.contains(':') { 128 } else { 32 };
                (format!("from {address} {with} TLS"), format!("{kind} {names} {address}/{bits}"))
            }
        };
        Refusal {
            why: format!(
                "user \"{user}\" would come {from} to database \"{database}\", and the other leader {what}"
            ),
            cure: format!(
                "{instead}put a line like `{line} md5` before others that match, into {}",
                self.target.rules
            ),
        }
    }
}

/// The addresses from which the two leaders see a pooler come. `seen` is what the first one sees now. Empty: unknown.
fn addresses<'r>(before: &'r Route, after: &'r Route, seen: Option<&'r str>) -> (&'r str, &'r str) {
    let is_local = |route: &Route| route.address == SOCKET || route.same_host && !route.endpoint;
    let seen = seen.filter(|_| !is_local(before));
    let today = seen.unwrap_or(if before.endpoint { "" } else { &before.address });
    // Through a proxy or NAT, the server sees another address than the pooler's own.
    let is_translated = seen.is_some_and(|seen| seen != before.address);
    let then = match (after.endpoint, is_translated) {
        _ if is_local(after) => &after.address,
        (true, true) if before.endpoint && before.host == after.host => today,
        (_, true) => "",
        (true, false) if !before.endpoint || seen.is_none() => "",
        (_, false) => &after.address,
    };
    (today, then)
}

/// No pooler tries again the other way when the rules refuse it.
fn uses_tls(pooler: &PoolerLogins, arrival: &Arrival, server: &AdmissionFacts) -> bool {
    arrival.address != SOCKET
        && server.ssl == Some(true)
        && !["disable", "allow"].contains(&pooler.sslmode.as_str())
}

fn method(admission: &Admission, tls: bool) -> &str {
    if tls { &admission.tls_method } else { &admission.plain_method }
}

/// Why a pooler cannot log in by a method, and the cure that needs no other rules.
fn obstacle(
    method: &str,
    pooler: &PoolerLogins,
    login: &Login,
    encryption: &str,
) -> Option<(String, &'static str)> {
    let by_password = ["password", "md5", "scram-sha-256"].contains(&method);
    let (lacks, cure) = match method {
        "reject" => return Some(("has no rule that lets it in".to_owned(), "")),
        "cert" if !pooler.has_certificate => ("the pooler has no certificate", "give it one, or "),
        "gss" | "sspi" | "oauth" => ("the pooler cannot do that", ""),
        _ if by_password && encryption.is_empty() => {
            ("the role has no password", "give role and pooler one, or ")
        }
        _ if by_password && login.lacks_password => {
            ("the pooler has no password", "add it to its auth_file, or ")
        }
        "scram-sha-256" if encryption == "md5" => {
            ("the role's password is stored as md5", "set the password anew, or ")
        }
        _ => return None,
    };
    Some((format!("asks for {method}, but {lacks}"), cure))
}

/// Whether a name of a certificate stands for a host. `*` stands for one label.
fn is_name_of(name: &str, host: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, own)| own.eq_ignore_ascii_case(domain)),
        None => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pgleap_proto::agent::{LoginRole, ServerCertificate};

    use super::*;

    fn route(host: &str, address: &str, endpoint: bool) -> Route {
        Route { host: host.into(), address: address.into(), same_host: address == SOCKET, endpoint }
    }

    /// A pooler on the old leader's host, which comes by its socket.
    pub(in crate::check) fn asked_for(method: &str) -> Logins {
        let (before, after) =
            (Some(route("/run/postgresql", SOCKET, false)), Some(route("n1.example.com", "10.0.0.1", false)));
        let login =
            Login { user: "app".into(), database: "shop".into(), before, after, lacks_password: false };
        let role = Some(LoginRole { groups: vec!["writers".into()], encryption: "scram-sha-256".into() });
        let admits = |method: &str| AdmissionFacts {
            rules: "pg_hba.conf".into(),
            admissions: vec![Admission {
                plain_method: method.into(),
                tls_method: method.into(),
                role: role.clone(),
            }],
            ssl: Some(false),
            certificate: None,
        };
        let pooler = PoolerLogins {
            name: "p".into(),
            logins: vec![login],
            sslmode: "prefer".into(),
            ..PoolerLogins::default()
        };
        Logins { poolers: vec![pooler], source: admits("peer"), target: admits(method), ..Logins::default() }
    }

    fn told(logins: &Logins) -> String {
        logins.refusals().into_keys().map(|refusal| format!("{}; {}", refusal.why, refusal.cure)).collect()
    }

    #[test]
    fn only_what_works_today_and_certainly_fails_then_is_told() {
        assert_eq!(
            told(&asked_for("reject")),
            "user \"app\" would come from 10.0.0.1 without TLS to database \"shop\", and the other leader has no rule that lets it in; \
             put a line like `host \"shop\" \"app\" 10.0.0.1/32 md5` before others that match, into pg_hba.conf"
        );
        assert_eq!(asked_for("md5").arrivals_after()[0].groups, ["writers"]);
        for fine in ["", "trust", "md5", "scram-sha-256", "ldap"] {
            assert_eq!(told(&asked_for(fine)), "", "{fine}");
        }
        let mut never_worked = asked_for("reject");
        never_worked.source.admissions[0].plain_method = "reject".into();
        let mut dropped = asked_for("reject");
        dropped.source.admissions[0].role = None;
        assert_eq!(told(&never_worked) + &told(&dropped), "");
    }

    #[test]
    fn a_method_needs_its_secret() {
        assert!(told(&asked_for("cert")).contains("the pooler has no certificate"));
        let mut logins = asked_for("scram-sha-256");
        for (encryption, expected) in [("", "the role has no password"), ("md5", "stored as md5")] {
            logins.source.admissions[0].role.as_mut().unwrap().encryption = encryption.into();
            assert!(told(&logins).contains(expected), "{encryption}");
        }
        logins.poolers[0].logins[0].lacks_password = true;
        assert!(told(&logins).contains("the pooler has no password"));
    }

    #[test]
    fn tls_has_to_be_there_and_to_fit() {
        let mut logins = asked_for("md5");
        logins.poolers[0].sslmode = "verify-full".into();
        assert!(told(&logins).contains("ssl = off"));
        let certificate = |name: &str| {
            Some(ServerCertificate { names: vec![name.into()], issuers: vec!["CN=ours".into()] })
        };
        (logins.target.ssl, logins.target.certificate) = (Some(true), certificate("o1.example.com"));
        assert!(told(&logins).contains("certificate is for o1.example.com"));
        logins.target.certificate = certificate("*.Example.com");
        assert_eq!(told(&logins), "");
        logins.poolers[0].authorities = vec!["CN=other".into()];
        assert!(told(&logins).contains("does not trust CN=ours"));
        (logins.poolers[0].sslmode, logins.target.admissions[0].plain_method) =
            ("require".into(), "reject".into());
        assert_eq!(told(&logins), "");
        logins.poolers[0].sslmode = "disable".into();
        assert!(told(&logins).contains("without TLS"));
    }

    #[test]
    fn behind_an_endpoint_the_address_is_known_only_from_sessions() {
        let own = "10.0.0.5";
        let of = |before: (&str, bool), after: (&str, bool), seen| {
            let (before, after) = (route(before.0, own, before.1), route(after.0, own, after.1));
            addresses(&before, &after, seen).1.to_owned()
        };
        assert_eq!(of(("o1", false), ("n1", false), None), own);
        assert_eq!(of(("o1", false), ("n1", false), Some("1.2.3.4")), "", "NAT");
        assert_eq!(of(("vip1", true), ("vip2", true), Some(own)), own);
        assert_eq!(of(("vip1", true), ("vip2", true), None), "");
        assert_eq!(of(("lb", true), ("lb", true), Some("10.0.0.9")), "10.0.0.9");
        assert_eq!(of(("lb1", true), ("lb2", true), Some("10.0.0.9")), "");
    }
}
