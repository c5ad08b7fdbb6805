//! The kind of a finding about an application, which JSON has as a name such as `other-types`.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};

use crate::workload::concern::Kind;

pub(crate) fn serialize<S: Serializer>(kind: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let name = Kind::try_from(*kind).map_or("unknown", |kind| kind.as_str_name());
    serializer.serialize_str(&name.to_lowercase().replace('_', "-"))
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    let name = String::deserialize(deserializer)?;
    let kind = Kind::from_str_name(&name.to_uppercase().replace('-', "_"));
    kind.map(i32::from).ok_or_else(|| D::Error::custom(format!("unknown kind \"{name}\"")))
}
