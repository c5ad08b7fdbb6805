//! Random names. They are generated before their command is proposed, because the state must be deterministic.

/// The id of an operation: `CLUSTER-xxxxxx`.
pub fn new_id(cluster: &str) -> String {
    format!("{cluster}-{}", random_hex())
}

/// The prefix of the names of all objects that an operation creates in PostgreSQL.
pub fn new_tag() -> String {
    format!("pgleap_{}", random_hex())
}

fn random_hex() -> String {
    let [a, b, c]: [u8; 3] = rand::random();
    format!("{a:02x}{b:02x}{c:02x}")
}
