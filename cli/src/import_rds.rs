//! `pgleap fleet import rds:IDENTIFIER`: describes an upgrade from a snapshot. It asks only the provider's API.

use std::path::Path;

use pgleap_common::provider;
use pgleap_core::fleet::snapshot::{
    MAX_SOURCE_LENGTH, MAX_TARGET_LENGTH, OLDEST_UPGRADE_TARGET, is_identifier,
};
use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::snapshot::provider_reply::Outcome;
use pgleap_proto::snapshot::{Endpoint, Instances, ProviderRequest, Verb};
use pgleap_proto::{Code, Diagnostic};
use serde_json::{Value, json};

use crate::remote::{Connection, cluster_name};

const CA_FILE: &str = "/etc/pgleap/rds-ca.pem";
const PASSFILE: &str = "/etc/pgleap/pgpass";

/// An RDS instance or an Aurora cluster, as the operator has named it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    identifier: String,
    region: Option<String>,
    /// Only an ARN gives these.
    account: Option<String>,
    is_cluster: bool,
}

impl Source {
    /// `None` for every other kind of source, such as port 8008 of a host named "rds".
    pub fn parse(text: &str) -> Result<Option<Source>, Diagnostic> {
        let Some((scheme @ ("rds" | "arn"), rest)) = text.split_once(':') else { return Ok(None) };
        if rest.split('/').next().is_some_and(|port| port.parse::<u16>().is_ok()) {
            return Ok(None);
        }
        let (region, account, is_cluster, name) = match (scheme, &rest.split(':').collect::<Vec<_>>()[..]) {
            ("rds", &[name]) => (None, None, false, name),
            ("arn", &[_, "rds", region, account, kind @ ("db" | "cluster"), name]) if !region.is_empty() => {
                (Some(region.to_owned()), Some(account.to_owned()), kind == "cluster", name)
            }
            _ => {
                let message = format!("\"{text}\" names neither an RDS instance nor an Aurora cluster");
                return Err(Diagnostic::new(Code::ImportFailed, message).with_hint(
                    "Use rds:IDENTIFIER, arn:aws:rds:REGION:ACCOUNT:db:IDENTIFIER or arn:aws:rds:REGION:ACCOUNT:cluster:IDENTIFIER.",
                ));
            }
        };
        Ok(Some(Source { identifier: identifier(name, MAX_SOURCE_LENGTH)?, region, account, is_cluster }))
    }

    pub fn in_region(self, option: Option<&str>) -> Result<Source, Diagnostic> {
        match (&self.region, option) {
            (Some(own), Some(option)) if own != option => Err(Diagnostic::new(
                Code::ImportFailed,
                format!("--region {option} contradicts the ARN's region \"{own}\""),
            )
            .with_hint("Omit --region.")),
            (None, Some(option)) => Ok(Source { region: Some(option.to_owned()), ..self }),
            _ => Ok(self),
        }
    }

    /// It asks twice, because the default identifier depends on the old version, and the new endpoints on that.
    pub async fn discover(self, new_major: u32, target: Option<&str>) -> Result<Instances, Diagnostic> {
        let target = target.map(|name| identifier(name, MAX_TARGET_LENGTH)).transpose();
        let target = target.map_err(|error| error.context("--new-identifier"))?;
        let (source, region) = (self.identifier.clone(), self.region.clone().unwrap_or_default());
        let named = Instances { source, region, new_major, ..Instances::default() };
        let old = discover(named.clone()).await?;
        self.check_found(&old)?;
        check_versions(&old)?;
        let both = discover(Instances { target: choose_target(&old, target)?, ..named }).await?;
        if both.new_endpoints.is_empty() {
            let message = format!("could not derive the new endpoint from that of \"{}\"", both.source);
            return Err(Diagnostic::new(Code::ImportFailed, message)
                .with_hint("Write the fleet file yourself; see docs/fleet-file.md."));
        }
        Ok(both)
    }

    /// The provider looks in the account of the credentials, and prefers an instance to a cluster with the same identifier.
    fn check_found(&self, found: &Instances) -> Result<(), Diagnostic> {
        if let Some(account) = &self.account
            && found.source_arn.split(':').nth(4) != Some(account)
        {
            let message = format!("the credentials do not belong to account \"{account}\"");
            return Err(Diagnostic::new(Code::ImportFailed, message)
                .with_detail(format!("They find {} instead.", found.source_arn))
                .with_hint("Use that account's credentials, for example with AWS_PROFILE."));
        }
        if self.is_cluster && (found.service() != Service::Aurora || found.source != self.identifier) {
            let message =
                format!("\"{}\" is the identifier of an instance outside that cluster", self.identifier);
            return Err(Diagnostic::new(Code::ImportFailed, message)
                .with_hint("Specify one of the cluster's instances."));
        }
        Ok(())
    }
}

async fn discover(instances: Instances) -> Result<Instances, Diagnostic> {
    let request = ProviderRequest {
        verb: Verb::Discover.into(),
        instances: Some(instances),
        ..ProviderRequest::default()
    };
    // The provider's codes explain failed steps.
    let failed = |error: Diagnostic| error.with_code(Code::ImportFailed);
    match provider::call(&request).await.map_err(failed)?.outcome {
        Some(Outcome::Discovered(instances)) => Ok(instances),
        Some(Outcome::Failed(error)) => Err(failed(error)),
        _ => Err(Diagnostic::new(Code::ImportFailed, format!("{} described no instance", provider::PROGRAM))
            .with_hint("Install the same version of the packages pgleap and pgleap-agent.")),
    }
}

/// RDS stores identifiers in lower case.
fn identifier(name: &str, longest: usize) -> Result<String, Diagnostic> {
    Some(name.to_ascii_lowercase()).filter(|name| name.len() <= longest && is_identifier(name)).ok_or_else(|| {
        Diagnostic::new(Code::ImportFailed, format!("invalid identifier \"{name}\"")).with_detail(format!(
            "It must begin with a letter, and consist of at most {longest} letters, digits and single hyphens between them."
        ))
    })
}

fn check_versions(Instances { source, old_major, new_major, .. }: &Instances) -> Result<(), Diagnostic> {
    if new_major < old_major {
        return Err(Diagnostic::new(
            Code::ImportFailed,
            format!("--to must not be older than version {old_major} of \"{source}\""),
        ));
    }
    if new_major > old_major && *new_major < OLDEST_UPGRADE_TARGET {
        return Err(Diagnostic::new(
            Code::ImportFailed,
            format!("an upgrade from a snapshot requires --to {OLDEST_UPGRADE_TARGET} or later"),
        )
        .with_hint("Choose a newer version, or a logical copy; see docs/managed.md."));
    }
    Ok(())
}

fn choose_target(old: &Instances, chosen: Option<String>) -> Result<String, Diagnostic> {
    let Instances { source, old_major, new_major, .. } = old;
    let target = chosen.unwrap_or_else(|| {
        if old_major == new_major {
            return format!("{source}-new");
        }
        format!("{}-{new_major}", source.strip_suffix(&format!("-{old_major}")).unwrap_or(source))
    });
    let fault = if target == *source {
        "is that of the source".to_owned()
    } else if target.len() > MAX_TARGET_LENGTH {
        format!("has more than {MAX_TARGET_LENGTH} characters")
    } else {
        return Ok(target);
    };
    Err(Diagnostic::new(Code::ImportFailed, format!("the new identifier \"{target}\" {fault}"))
        .with_hint("Choose another one with --new-identifier."))
}

/// The cluster's table, for `remote::fleet_file`.
pub(super) fn cluster(instances: &Instances, user: &str) -> Value {
    let Instances { region, source, target, .. } = instances;
    let node = |Endpoint { host, port }: &Endpoint| {
        let (sslrootcert, passfile) = (Path::new(CA_FILE), Path::new(PASSFILE));
        Connection { host, port: &port.to_string(), user, sslmode: "verify-full", sslrootcert, passfile }
            .node()
    };
    let side = |major: u32, endpoints: &[Endpoint]| json!({ "version": major, "node": Vec::from_iter(endpoints.iter().map(node)) });
    let service = match instances.service() {
        Service::Rds => "rds",
        Service::Aurora => "aurora",
    };
    json!({
        "name": cluster_name(source),
        "method": "snapshot",
        "snapshot": { "service": service, "region": region, "source": source, "target": target },
        "old": side(instances.old_major, &instances.old_endpoints),
        "new": side(instances.new_major, &instances.new_endpoints),
    })
}

/// What the operator has to prepare on the agent's host, and to know.
pub(super) fn notes(instances: &Instances, user: &str, host: &str) -> Vec<String> {
    let mut notes = vec![
        format!("the agent on {host} needs AWS credentials; its unit hides /home and /root"),
        format!("it must be able to read {CA_FILE}, with the CA certificates of RDS"),
        format!(
            "{PASSFILE} (mode 0600, owned by its user) needs a line that also matches the new endpoints: *:*:*:{user}:PASSWORD"
        ),
    ];
    if instances.old_endpoints.len() > 1 {
        notes.push(
            "read replicas are listed as nodes, so the fence adds a trigger to each table; see docs/managed.md".to_owned(),
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::output::Out;
    use crate::remote::{Host, fleet_file};
    use crate::{Cli, Failure};

    const ARN: &str = "arn:aws:rds:eu-central-1:123456789012:db:shop";

    fn parsed(text: &str) -> Source {
        Source::parse(text).unwrap().unwrap()
    }

    fn shop(region: Option<&str>) -> Source {
        Source { identifier: "shop".into(), region: region.map(Into::into), account: None, is_cluster: false }
    }

    fn shop_by_arn(region: &str) -> Source {
        Source { account: Some("123456789012".into()), ..shop(Some(region)) }
    }

    fn instances(source: &str, old_major: u32, new_major: u32) -> Instances {
        Instances {
            source: source.into(),
            source_arn: ARN.into(),
            old_major,
            new_major,
            ..Instances::default()
        }
    }

    #[test]
    fn source_is_an_identifier_or_an_arn() {
        assert_eq!(parsed("rds:Shop"), shop(None));
        assert_eq!(parsed(ARN), shop_by_arn("eu-central-1"));
        let cluster = Source { is_cluster: true, ..shop_by_arn("cn-north-1") };
        assert_eq!(parsed("arn:aws-cn:rds:cn-north-1:123456789012:cluster:shop"), cluster);
        for other in
            ["rds", "rds:5432", "rds:8008/patroni", "arn:8008", "http://rds:8008", "host=rds", "rds.yml"]
        {
            assert_eq!(Source::parse(other), Ok(None), "{other}");
        }
        let long = format!("rds:{}", "a".repeat(64));
        let arns = [
            ARN.replace(":db:", ":snapshot:"),
            ARN.replace(":rds:", ":ec2:"),
            ARN.replace("eu-central-1", ""),
        ];
        let names =
            ["rds:", "rds:1a", "rds:a--b", "rds:a-", "rds:shop.example.com", "rds:a:5432", "arn:aws", &long];
        for invalid in names.into_iter().chain(arns.iter().map(String::as_str)) {
            assert!(Source::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn region_must_agree_with_the_arn() {
        assert_eq!(parsed("rds:shop").in_region(Some("us-east-1")), Ok(shop(Some("us-east-1"))));
        for option in [None, Some("eu-central-1")] {
            assert_eq!(parsed(ARN).in_region(option), Ok(shop_by_arn("eu-central-1")));
        }
        assert!(parsed(ARN).in_region(Some("us-east-1")).is_err());
    }

    #[test]
    fn arn_of_a_cluster_does_not_describe_its_namesake() {
        let cluster = parsed(&ARN.replace(":db:", ":cluster:"));
        let aurora = |source| Instances { service: Service::Aurora.into(), ..instances(source, 15, 18) };
        let found = [aurora("shop"), aurora("other"), instances("shop", 15, 18)];
        assert_eq!(found.each_ref().map(|found| cluster.check_found(found).is_ok()), [true, false, false]);
        assert!(found.iter().all(|found| parsed("rds:shop").check_found(found).is_ok()));
    }

    #[test]
    fn arn_does_not_describe_a_namesake_in_another_account() {
        let sources = [ARN, &ARN.replace("123456789012", "210987654321"), "rds:shop"];
        let is_found = |source| parsed(source).check_found(&instances("shop", 15, 18)).is_ok();
        assert_eq!(sources.map(is_found), [true, false, true]);
    }

    #[test]
    fn new_identifier_names_the_new_major() {
        let default = |source: &str, new_major| choose_target(&instances(source, 15, new_major), None);
        for (source, new_major, expected) in [
            ("shop", 18, "shop-18"),
            ("shop-15", 18, "shop-18"),
            ("shop-115", 18, "shop-115-18"),
            ("shop-15", 15, "shop-15-new"),
        ] {
            assert_eq!(default(source, new_major).unwrap(), expected);
        }
        assert!(default(&"a".repeat(37), 18).is_ok() && default(&"a".repeat(38), 18).is_err());
        let chosen = |name: &str| choose_target(&instances("shop", 15, 18), Some(name.into()));
        assert!(chosen("store") == Ok("store".into()) && chosen("shop").is_err());
    }

    #[test]
    fn new_major_is_the_same_or_at_least_15() {
        let is_valid = |(old, new)| check_versions(&instances("shop", old, new)).is_ok();
        assert_eq!([(13, 13), (13, 14), (13, 15), (16, 15)].map(is_valid), [true, false, true, false]);
    }

    #[test]
    fn fleet_file_is_valid_and_has_a_node_for_each_replica() {
        let endpoints = |names: [&str; 2]| {
            names.map(|name| Endpoint { host: format!("{name}.example.com"), port: 6543 }).to_vec()
        };
        let instances = Instances {
            service: Service::Aurora.into(),
            region: "eu-central-1".into(),
            target: "shop-18".into(),
            old_endpoints: endpoints(["shop", "reports"]),
            new_endpoints: endpoints(["shop-18", "shop-18-replica-1"]),
            ..instances("shop", 15, 18)
        };
        let host = Host { name: "ops1", agent: "ops1:7432", bin_dir: "/usr/lib/postgresql/18/bin" };
        let text = fleet_file(cluster(&instances, "mover"), &host).unwrap();
        assert!(text.contains("method = \"snapshot\"") && text.contains("service = \"aurora\""), "{text}");
        assert_eq!(text.matches("mover").count(), 4, "{text}");
        let spec = pgleap_core::fleet::parse(&text, "the file").unwrap().clusters.remove(0);
        let (old, new) = (&spec.old.nodes[1], &spec.new.nodes[1]);
        assert_eq!((&*old.name, &*old.address, old.port), ("shop-old-1", "reports.example.com", 6543));
        assert_eq!((&*new.name, &*new.address), ("shop-new-1", "shop-18-replica-1.example.com"));
    }

    #[tokio::test]
    async fn misplaced_options_are_refused_before_any_request() {
        for (arguments, option) in [
            ("rds:shop", "--to"),
            ("rds:shop --to 18 --borrow", "--borrow"),
            ("rds:shop --to 18 --remote", "--remote"),
            ("rds:shop --target host=other", "--target"),
            ("rds:shop --to 18 --cacert ca.pem", "--cacert"),
            ("rds:shop --to 18 --new-identifier a_b", "--new-identifier"),
            ("missing.yml --region eu-central-1", "--region"),
            ("missing.yml --new-identifier shop", "--new-identifier"),
        ] {
            let cli = Cli::parse_from(["pgleap", "fleet", "import"].into_iter().chain(arguments.split(' ')));
            let outcome = crate::run(cli.command, &cli.connection, "1.0", &mut Out::captured(false)).await;
            let is_named = matches!(&outcome, Err(Failure::Refused(error)) if error.message.contains(option) && error.is(Code::ImportFailed));
            assert!(is_named, "{arguments}: {outcome:?}");
        }
    }
}
