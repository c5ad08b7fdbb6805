//! Pooler logins that work on the source primary of a switchover and would fail on the target primary.
//!
//! No login is attempted, because the target is fenced or does not exist yet. Agents compare the logins with
//! the pg_hba.conf that it will have. In case of doubt, a login counts as working.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_common::quote::ident;
use pgleap_proto::SOCKET;
use pgleap_proto::agent::{Admission, AdmissionFacts, Arrival, Login, PoolerLogins, Route, SessionFacts};
use serde::{Deserialize, Serialize};

/// What the agents reported for one direction of a switchover.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Logins {
    /// The logins of all poolers that report them.
    pub poolers: Vec<PoolerLogins>,
    /// The sessions on the source primary.
    pub sessions: Vec<SessionFacts>,
    /// How the source treats [`Logins::arrivals_before`].
    pub source: AdmissionFacts,
    /// How the target treats [`Logins::arrivals_after`].
    pub target: AdmissionFacts,
    /// The poolers that do not report their logins.
    #[serde(default)]
    pub silent: Vec<String>,
}

/// A login that would fail, or may.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refusal {
    /// The cause.
    pub why: String,
    /// The fix.
    pub hint: String,
}

impl Logins {
    fn each(&self) -> impl Iterator<Item = (&PoolerLogins, &Login)> {
        self.poolers.iter().flat_map(|pooler| pooler.logins.iter().map(move |login| (pooler, login)))
    }

    /// The logins as the source primary sees them.
    pub fn arrivals_before(&self) -> Vec<Arrival> {
        self.each().map(|(pooler, login)| self.arrivals(pooler, login).0).collect()
    }

    /// The logins as the target primary will see them.
    pub fn arrivals_after(&self) -> Vec<Arrival> {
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

    /// Why some logins were not checked.
    pub fn gap(&self) -> Option<Refusal> {
        let leaders = [("the current primary", &self.source), ("the target primary", &self.target)];
        let count = self.each().count();
        let leader = leaders.into_iter().find(|(_, facts)| facts.admissions.len() < count);
        let poolers = self.silent.iter().map(|name| format!("pooler {name}"));
        let unknown: Vec<String> =
            poolers.chain(leader.map(|(leader, _)| format!("pg_hba.conf of {leader}"))).collect();
        (!unknown.is_empty()).then(|| Refusal {
            why: format!(
                "some pooler logins were not checked, because there is no information about {}",
                unknown.join(", ")
            ),
            hint: "Make sure that the pooler is reachable. See the agent logs for details.".to_owned(),
        })
    }

    /// Each refusal once, with the names of its poolers.
    pub fn refusals(&self) -> BTreeMap<Refusal, BTreeSet<&str>> {
        let mut found: BTreeMap<Refusal, BTreeSet<&str>> = BTreeMap::new();
        for ((pooler, login), (today, then)) in
            self.each().zip(self.source.admissions.iter().zip(&self.target.admissions))
        {
            let (before, after) = self.arrivals(pooler, login);
            let Some(role) = &today.role else { continue };
            let so_far = method(today, uses_tls(pooler, &before, &self.source));
            if so_far == "reject" && !login.is_new {
                continue;
            }
            let of_rules = || {
                let tls = uses_tls(pooler, &after, &self.target);
                let required =
                    Some(method(then, tls)).filter(|required| *required != so_far || login.is_new)?;
                let (what, instead) = obstacle(required, pooler, login, &role.encryption)?;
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
            let why =
                format!("the pooler connects with sslmode {mode}, but the target primary has ssl = off");
            return Some(Refusal {
                why,
                hint: "Install a certificate on that primary, and set ssl = on.".to_owned(),
            });
        }
        let (certificate, host) = (self.target.certificate.as_ref()?, &login.after.as_ref()?.host);
        let is_trusted = pooler.authorities.is_empty()
            || certificate.issuers.iter().any(|issuer| pooler.authorities.contains(issuer));
        if mode != "require" && !is_trusted {
            let issuer = certificate.issuers.first()?;
            let why = format!(
                "the pooler connects with sslmode {mode}, but does not trust {issuer}, the issuer of the target primary's certificate"
            );
            return Some(Refusal {
                why,
                hint: "Add that CA to the pooler's CA file, and run RELOAD.".to_owned(),
            });
        }
        (mode == "verify-full" && !certificate.names.iter().any(|name| is_name_of(name, host))).then(|| {
            Refusal {
                why: format!(
                    "the pooler connects to {host} with sslmode {mode}, but the target primary's certificate is for {}",
                    certificate.names.join(", ")
                ),
                hint: format!("Install a certificate for {host} on that primary."),
            }
        })
    }

    fn by_rules(&self, after: &Arrival, tls: bool, what: &str, instead: &str) -> Refusal {
        let Arrival { user, database, address, .. } = after;
        let (kind, with) = if tls { ("hostssl", "with") } else { ("host", "without") };
        let names = format!("{} {}", ident(database), ident(user));
        let (from, line) = match address.as_str() {
            SOCKET => ("over the Unix socket".to_owned(), format!("local {names}")),
            "" => (format!("{with} TLS"), format!("{kind} {names} ADDRESS")),
            address => {
                let bits = if address.contains(':') { 128 } else { 32 };
                (format!("from {address} {with} TLS"), format!("{kind} {names} {address}/{bits}"))
            }
        };
        Refusal {
            why: format!(
                "user \"{user}\" would connect {from} to database \"{database}\", but the target primary {what}"
            ),
            hint: match instead {
                "" => format!(
                    "Add a line like `{line} md5` to {}, before other matching lines, and to the other nodes.",
                    self.target.rules
                ),
                fix => fix.to_owned(),
            },
        }
    }
}

/// The pooler's address as each primary sees it. `seen` is its current address on the source. Empty: unknown.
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

/// No pooler retries with or without TLS after pg_hba.conf has rejected it.
fn uses_tls(pooler: &PoolerLogins, arrival: &Arrival, server: &AdmissionFacts) -> bool {
    arrival.address != SOCKET
        && server.ssl == Some(true)
        && !["disable", "allow"].contains(&pooler.sslmode.as_str())
}

fn method(admission: &Admission, tls: bool) -> &str {
    if tls { &admission.tls_method } else { &admission.plain_method }
}

/// Why a pooler cannot use an authentication method, and a fix that needs no change of pg_hba.conf.
fn obstacle(
    method: &str,
    pooler: &PoolerLogins,
    login: &Login,
    encryption: &str,
) -> Option<(String, &'static str)> {
    let by_password = ["password", "md5", "scram-sha-256"].contains(&method);
    let (lacks, alternative) = match method {
        "reject" => return Some(("has no pg_hba.conf entry that accepts it".to_owned(), "")),
        "cert" if !pooler.has_certificate => {
            ("the pooler has no certificate", "Give the pooler a client certificate.")
        }
        "gss" | "sspi" | "oauth" => ("the pooler does not support it", ""),
        _ if by_password && encryption.is_empty() => {
            ("the role has no password", "Set a password for the role and in the pooler.")
        }
        _ if by_password && login.lacks_password => {
            ("the pooler has no password", "Add the password to the pooler's auth_file.")
        }
        "scram-sha-256" if encryption == "md5" => {
            ("the role's password is stored as md5", "Set the password again.")
        }
        _ => return None,
    };
    Some((format!("requires {method} authentication, and {lacks}"), alternative))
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

    /// A pooler on the old primary's host that connects over the Unix socket.
    pub(in crate::check) fn requiring(method: &str) -> Logins {
        let (before, after) =
            (Some(route("/run/postgresql", SOCKET, false)), Some(route("n1.example.com", "10.0.0.1", false)));
        let login = Login { user: "app".into(), database: "shop".into(), before, after, ..Login::default() };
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

    fn report(logins: &Logins) -> String {
        logins.refusals().into_keys().map(|refusal| format!("{}; {}", refusal.why, refusal.hint)).collect()
    }

    #[test]
    fn reports_only_logins_that_work_and_will_certainly_fail() {
        let text = report(&requiring("reject"));
        for part in ["user \"app\"", "from 10.0.0.1 without TLS", "`host \"shop\" \"app\" 10.0.0.1/32 md5`"] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(requiring("md5").arrivals_after()[0].groups, ["writers"]);
        for fine in ["", "trust", "md5", "scram-sha-256", "ldap"] {
            assert_eq!(report(&requiring(fine)), "", "{fine}");
        }
        let mut never_worked = requiring("reject");
        never_worked.source.admissions[0].plain_method = "reject".into();
        let mut dropped = requiring("reject");
        dropped.source.admissions[0].role = None;
        assert_eq!(report(&never_worked) + &report(&dropped), "");
    }

    #[test]
    fn login_that_only_the_move_needs_must_work() {
        for (method, expected) in [("reject", "no pg_hba.conf entry"), ("md5", "the pooler has no password")]
        {
            let mut logins = requiring(method);
            logins.source.admissions[0].plain_method = method.into();
            logins.poolers[0].logins[0].lacks_password = true;
            assert_eq!(report(&logins), "");
            logins.poolers[0].logins[0].is_new = true;
            assert!(report(&logins).contains(expected), "{method}");
        }
    }

    #[test]
    fn a_method_needs_its_secret() {
        assert!(report(&requiring("cert")).contains("the pooler has no certificate"));
        let mut logins = requiring("scram-sha-256");
        for (encryption, expected) in [("", "the role has no password"), ("md5", "stored as md5")] {
            logins.source.admissions[0].role.as_mut().unwrap().encryption = encryption.into();
            assert!(report(&logins).contains(expected), "{encryption}");
        }
        logins.poolers[0].logins[0].lacks_password = true;
        assert!(report(&logins).contains("the pooler has no password"));
    }

    #[test]
    fn tls_has_to_be_there_and_to_fit() {
        let mut logins = requiring("md5");
        logins.poolers[0].sslmode = "verify-full".into();
        assert!(report(&logins).contains("ssl = off"));
        let certificate = |name: &str| {
            Some(ServerCertificate { names: vec![name.into()], issuers: vec!["CN=ours".into()] })
        };
        (logins.target.ssl, logins.target.certificate) = (Some(true), certificate("o1.example.com"));
        assert!(report(&logins).contains("certificate is for o1.example.com"));
        logins.target.certificate = certificate("*.Example.com");
        assert_eq!(report(&logins), "");
        logins.poolers[0].authorities = vec!["CN=other".into()];
        assert!(report(&logins).contains("does not trust CN=ours"));
        (logins.poolers[0].sslmode, logins.target.admissions[0].plain_method) =
            ("require".into(), "reject".into());
        assert_eq!(report(&logins), "");
        logins.poolers[0].sslmode = "disable".into();
        assert!(report(&logins).contains("without TLS"));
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
