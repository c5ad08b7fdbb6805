//! The roles of a remote cluster can be copied and fenced.

use pgleap_proto::side::Side;

use super::super::{Check, Method, Need, Problem, Verdict, View, few};
use super::Primary;

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-roles",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "Every login role has a supplied password, no copied role becomes a superuser, and the fence keeps all applications out.",
    why: "A remote server does not reveal passwords, and its fence admits pgleap's logins.",
    hint: "Complete the file role_passwords, and give pgleap a role that nothing else uses.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (cluster, mut problems) = (view.cluster, Vec::new());
    for primary in Primary::all(view)? {
        let Primary { side, node, facts, server, .. } = &primary;
        if !facts.fence_refused.is_empty() {
            let hint = "Without a fence, no switchover is possible. Correct the roles as the message says.";
            problems.push(Problem::error(primary.subject(), &facts.fence_refused, hint));
        }
        let replication =
            if *side == Side::Old { &cluster.old.replication } else { &cluster.new.replication };
        let is_admitted = |user: &String| [&node.superuser, &replication.user].contains(&user);
        let sessions = server.sessions.iter().filter(|session| is_admitted(&session.user));
        let mut users = Vec::from_iter(sessions.map(|one| {
            format!("process {} of {} (\"{}\" at {})", one.pid, one.user, one.application, one.client_addr)
        }));
        let poolers = view.facts.logins.poolers.iter();
        let poolers = poolers.filter(|pooler| pooler.logins.iter().any(|login| is_admitted(&login.user)));
        users.extend(poolers.map(|pooler| format!("pooler {}", pooler.name)));
        if !users.is_empty() {
            problems.push(Problem::error(
                primary.subject(),
                format!(
                    "the fence could not keep out these clients, which use pgleap's login: {}",
                    few(&users)
                ),
                "Give pgleap a role of its own, or end these sessions.",
            ));
        }
        if *side == Side::Old {
            problems.extend(
                passwords(view, &primary)
                    .into_iter()
                    .chain(elevated(view, &primary))
                    .chain(shared(view, &primary)),
            );
        }
    }
    Some(problems)
}

fn passwords(view: &View<'_>, old: &Primary<'_>) -> Option<Problem> {
    let file = match view.cluster.old.role_passwords.as_str() {
        "" => "a file, and name it with role_passwords in [cluster.old]",
        file => file,
    };
    let hint = format!(
        "On host {}, write each role's present password as a line ROLE:PASSWORD to {file}. The file needs mode 0600. \
         A line that begins with \"!\" is used without a test.",
        old.node.host
    );
    if !old.remote.passwords_error.is_empty() {
        return Some(Problem::error(old.subject(), &old.remote.passwords_error, hint));
    }
    // A role that the new server has already keeps its password there.
    let present = Primary::of(view, Side::New).map(|new| new.remote.roles.as_slice()).unwrap_or_default();
    let roles =
        Vec::from_iter(old.remote.without_password.iter().filter(|role| !present.contains(role)).cloned());
    (!roles.is_empty()).then(|| {
        let what = match view.cluster.method() {
            Method::Snapshot => {
                "these roles keep their passwords, but a change during the operation would go unnoticed"
            }
            _ => "these roles can log in, but would have no password on the new cluster",
        };
        let message = format!("{what}: {}", roles.join(", "));
        Problem::warning(old.subject(), message, hint)
    })
}

/// An undo could not restore the password of a role that the new server has already.
fn shared(view: &View<'_>, old: &Primary<'_>) -> Option<Problem> {
    let new = Primary::of(view, Side::New)?;
    let roles = new
        .remote
        .roles
        .iter()
        .filter(|role| old.remote.roles.contains(role) && **role != new.node.superuser);
    let roles = Vec::from_iter(roles.cloned());
    (!roles.is_empty()).then(|| {
        let message = format!(
            "these roles exist on both servers, and keep their present passwords here: {}",
            few(&roles)
        );
        Problem::warning(
            new.subject(),
            message,
            "If clients log in as one of them, give it the old server's password.",
        )
    })
}

/// A role of the old cluster that has the name of a more powerful role of the new one.
fn elevated(view: &View<'_>, old: &Primary<'_>) -> Option<Problem> {
    let new = view.cluster.new_node(view.cluster.new_leader()?);
    let (what, hint) = match new.is_remote() {
        true if new.superuser == old.node.superuser => return None,
        true => ("pgleap's login on", "Give pgleap the same login on both clusters."),
        false => (
            "the superuser of",
            "Choose another name with superuser in [cluster.new], and in Patroni's configuration.",
        ),
    };
    let message = format!("role \"{}\" would become {what} the new cluster", new.superuser);
    old.remote.roles.contains(&new.superuser).then(|| Problem::error(old.subject(), message, hint))
}
