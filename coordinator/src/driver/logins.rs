//! Collects what [`Logins`] needs from the agents of the poolers and of both primaries. An agent that is
//! unreachable leaves its part empty.

use futures::future::{OptionFuture, join_all};
use pgleap_proto::agent::{
    AdmissionFacts, AdmissionQuery, InspectRequest, LoginsQuery, PoolerLogins, ServerFacts,
};
use pgleap_proto::node::{Node, SeedPatroni};
use pgleap_proto::traffic::Pooler;

use super::agents::Agents;
use pgleap_core::check::{Facts, Logins, View};
use pgleap_core::fleet::ClusterSpec;
use pgleap_core::plan::{OnHost, Side, TrafficTopology, by_host};

/// Who takes part in a move of the poolers.
struct Move<'m> {
    /// Empty: there is none yet.
    operation: &'m str,
    poolers: &'m [OnHost<Pooler>],
    old: &'m OnHost<Node>,
    new: &'m OnHost<Node>,
    to: Side,
    /// The primary that clients leave.
    source: &'m ServerFacts,
    /// The old node whose configuration the new primary will get, as far as it has none of its own.
    upstream: Option<OnHost<Node>>,
    seed_patroni: Option<SeedPatroni>,
    /// The new primary is yet to be restored from a snapshot of `upstream`.
    is_target_absent: bool,
}

impl Agents {
    /// The logins of a switchover.
    pub(crate) async fn logins(&self, topology: &TrafficTopology, to: Side, source: &ServerFacts) -> Logins {
        let TrafficTopology { cluster, poolers, old, new, .. } = topology;
        let operation = &cluster.operation;
        self.logins_of(Move {
            operation,
            poolers,
            old,
            new,
            to,
            source,
            upstream: None,
            seed_patroni: None,
            is_target_absent: false,
        })
        .await
    }

    /// The logins of the first switchover of a cluster. `None`: the facts lack its primary.
    pub(super) async fn first_logins(&self, cluster: &ClusterSpec, facts: &Facts) -> Option<Logins> {
        let (view, new, agents) = (View::new(cluster, facts), cluster.new_leader()?, cluster.agents());
        let on_host = |node: Node| {
            let agent = agents.get(&node.host).filter(|_| facts.replies.contains_key(&node.host))?;
            Some(OnHost { host: node.host.clone(), agent: agent.clone(), what: node })
        };
        let poolers = cluster.poolers.iter().filter(|pooler| facts.replies.contains_key(&pooler.host));
        let poolers = poolers.map(|pooler| OnHost {
            host: pooler.host.clone(),
            agent: pooler.agent.clone(),
            what: pooler.message(cluster),
        });
        let first = Move {
            operation: "",
            poolers: &poolers.collect::<Vec<_>>(),
            old: &on_host(cluster.old_node(view.leader()?.spec))?,
            new: &on_host(cluster.served_node(new))?,
            to: Side::New,
            source: view.leader_server()?,
            upstream: on_host(cluster.old_node(view.upstream()?.spec)),
            seed_patroni: cluster.seed_patroni(new),
            is_target_absent: cluster.snapshot.is_some(),
        };
        Some(self.logins_of(first).await)
    }

    async fn logins_of(&self, of: Move<'_>) -> Logins {
        let Move { operation, poolers, old, new, to, source, upstream, seed_patroni, is_target_absent } = of;
        let query = LoginsQuery {
            operation: operation.to_owned(),
            old_leader: Some(old.what.clone()),
            new_leader: Some(new.what.clone()),
            to: to.message(),
        };
        let calls = by_host(poolers).map(|(host, agent, poolers)| {
            self.inspect(
                host,
                agent,
                InspectRequest { poolers, logins: Some(query.clone()), ..InspectRequest::default() },
            )
        });
        let replies: Vec<PoolerLogins> =
            join_all(calls).await.into_iter().flatten().flat_map(|reply| reply.logins).collect();
        let names = poolers.iter().map(|at| at.what.name.clone());
        let silent = names.filter(|name| replies.iter().all(|pooler| pooler.name != *name)).collect();
        let mut logins =
            Logins { poolers: replies, silent, sessions: source.sessions.clone(), ..Logins::default() };
        let arrivals = logins.arrivals_before();
        if arrivals.is_empty() {
            return logins;
        }
        let (from, there) = if to == Side::New { (old, new) } else { (new, old) };
        logins.source = self.admission(from, AdmissionQuery { arrivals, ..AdmissionQuery::default() }).await;
        let query = AdmissionQuery { arrivals: logins.arrivals_after(), ..AdmissionQuery::default() };
        let certificate = source.settings.get("ssl_cert_file").cloned().unwrap_or_default();
        let own = AdmissionQuery { seed_patroni, certificate, ..query.clone() };
        let (own, inherited) = tokio::join!(
            OptionFuture::from((!is_target_absent).then(|| self.admission(there, own))),
            OptionFuture::from(upstream.as_ref().map(|upstream| self.admission(upstream, query))),
        );
        logins.target = over(own.unwrap_or_default(), inherited.unwrap_or_default());
        logins
    }

    async fn admission(&self, at: &OnHost<Node>, query: AdmissionQuery) -> AdmissionFacts {
        let admission = Some(AdmissionQuery { node: Some(at.what.clone()), ..query });
        let reply = self
            .inspect(&at.host, &at.agent, InspectRequest { admission, ..InspectRequest::default() })
            .await;
        reply.ok().and_then(|reply| reply.admission).unwrap_or_default()
    }
}

/// What a node has of its own, and the rest as it is inherited.
fn over(own: AdmissionFacts, inherited: AdmissionFacts) -> AdmissionFacts {
    let (rules, admissions) = match own.rules.is_empty() {
        true => (format!("{}, which the new nodes inherit", inherited.rules), inherited.admissions),
        false => (own.rules, own.admissions),
    };
    AdmissionFacts {
        rules,
        admissions,
        ssl: own.ssl.or(inherited.ssl),
        certificate: own.certificate.or(inherited.certificate),
    }
}
