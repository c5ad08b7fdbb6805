//! The fixed names of what an operation creates. AWS stores names in lower case.

use pgleap_proto::snapshot::Instances;

/// The key of the tag whose value is the operation.
pub const TAG: &str = "pgleap:operation";

pub struct Names {
    pub source: String,
    /// The instance or Aurora cluster, and its parameter groups.
    pub target: String,
    /// The first instance of an Aurora cluster.
    pub writer: String,
    /// The snapshot and the temporary parameter groups.
    pub temporary: String,
    pub final_snapshot: String,
}

impl Names {
    pub fn new(instances: &Instances, prefix: &str) -> Names {
        let hex = prefix.trim_start_matches("pgleap_");
        let (source, target) = (instances.source.to_lowercase(), instances.target.to_lowercase());
        Names {
            writer: format!("{target}-writer"),
            temporary: format!("{target}-pgleap-{hex}"),
            final_snapshot: format!("{source}-final-{hex}"),
            source,
            target,
        }
    }

    pub fn replicas(&self, count: usize) -> Vec<String> {
        (1..=count).map(|number| format!("{}-replica-{number}", self.target)).collect()
    }

    pub fn is_replica(&self, name: &str) -> bool {
        let number = name.strip_prefix(&self.target).and_then(|rest| rest.strip_prefix("-replica-"));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_derive_from_the_identifiers_and_the_prefix() {
        let instances = Instances { source: "Shop".into(), target: "shop-18".into(), ..Instances::default() };
        let names = Names::new(&instances, "pgleap_0a1b2c");
        assert_eq!(names.temporary, "shop-18-pgleap-0a1b2c");
        assert_eq!(names.final_snapshot, "shop-final-0a1b2c");
        assert_eq!(names.replicas(2), ["shop-18-replica-1", "shop-18-replica-2"]);
        assert!(names.is_replica("shop-18-replica-12"));
        assert!(!names.is_replica("shop-18-replica-1-mine"));
    }
}
