//! The coordinator's limit of open files. It has a connection to every agent.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit of open files to the hard one, if the system allows that.
///
/// Services start with a soft limit of 1024 (systemd's default; the hard one is 524288), which suits programs
/// that use `select(2)`. With a thousand agents the leader would reach it, and could connect neither to
/// another agent nor to an operator.
pub fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| match soft < hard {
        true => setrlimit(Resource::RLIMIT_NOFILE, hard, hard),
        false => Ok(()),
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "could not raise the limit of open files; each agent needs one, see LimitNOFILE= of the service");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_the_soft_limit_to_the_hard_limit() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        let few = hard.min(1024);
        setrlimit(Resource::RLIMIT_NOFILE, few, hard).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}
