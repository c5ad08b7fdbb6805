//! Reads the collations of one database and their versions: the version that the catalogs recorded when
//! something was last sorted, and the version that the operating system provides now. It changes nothing.
//!
//! `C`, `POSIX` and collations that sort like them have no version, and are the same everywhere.

use pgleap_common::pg_version::Feature;
use pgleap_system::error::{Result, WithContext};

use crate::sql::Session;

/// Oid of the default collation, which stands for the database's own (pg_collation.dat).
pub const DEFAULT: u32 = 100;

/// One collation that has versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Collation {
    /// Oid in `pg_collation`; [`DEFAULT`] is the database's own.
    pub oid: u32,
    /// `nspname`
    pub schema: String,
    /// `collname`
    pub name: String,
    /// `collprovider`, or `datlocprovider` for the default: "c" libc, "i" icu, "b" builtin.
    pub provider: String,
    /// The recorded version; empty if there is none.
    pub recorded: String,
    /// The actual version; never empty.
    pub actual: String,
    /// Whether something refers to the collation. Always true for the default.
    pub used: bool,
}

/// The collations that a database can use: those of its encoding, and those of any encoding.
pub async fn read(session: &Session) -> Result<Vec<Collation>> {
    find(session, "true").await
}

/// Those of them to which something refers. Querying the versions of all takes much longer.
pub async fn read_used(session: &Session) -> Result<Vec<Collation>> {
    find(session, USED).await
}

/// Whether something refers to collation `c`.
const USED: &str =
    "(c.oid = 100 OR c.oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass))";

async fn find(session: &Session, condition: &str) -> Result<Vec<Collation>> {
    if !session.version().has(Feature::CollationProviders) {
        return Ok(Vec::new());
    }
    let context = || "could not read the collation versions";
    // Databases record a version since 15. Before, libc is their only provider. 13 does not return the
    // version of the default collation, so the query takes that of another collation with the same locale.
    let (provider, recorded, actual) = if session.version().has(Feature::DatabaseCollations) {
        ("d.datlocprovider", "d.datcollversion", "pg_database_collation_actual_version(d.oid)")
    } else {
        (
            "'c'",
            "NULL::text",
            "coalesce(pg_collation_actual_version(c.oid), (SELECT max(pg_collation_actual_version(l.oid)) \
               FROM pg_collation l WHERE l.collprovider = 'c' AND l.collcollate = d.datcollate))",
        )
    };
    let sql = format!(
        "SELECT c.oid, n.nspname::text, c.collname::text, \
                (CASE WHEN c.oid = {DEFAULT} THEN {provider} ELSE c.collprovider END)::text, \
                coalesce(CASE WHEN c.oid = {DEFAULT} THEN {recorded} ELSE c.collversion END, ''), \
                coalesce(CASE WHEN c.oid = {DEFAULT} THEN {actual} ELSE pg_collation_actual_version(c.oid) END, ''), \
                {USED} \
         FROM pg_collation c JOIN pg_namespace n ON n.oid = c.collnamespace \
         JOIN pg_database d ON d.datname = current_database() AND c.collencoding IN (-1, d.encoding) \
         WHERE {condition} ORDER BY 2, 3"
    );
    let rows = session.query(&sql, &[]).await.with_context(context)?;
    let all = rows.iter().map(|row| Collation {
        oid: row.get(0),
        schema: row.get(1),
        name: row.get(2),
        provider: row.get(3),
        recorded: row.get(4),
        actual: row.get(5),
        used: row.get(6),
    });
    Ok(all.filter(|collation| !collation.actual.is_empty()).collect())
}

impl Collation {
    /// The versions other than the actual one by which something may have been sorted: the recorded version,
    /// and those of the server that the files come from. `None` if there is no other version.
    pub fn passed(&self, elsewhere: &[&str]) -> Option<String> {
        let all = std::iter::once(self.recorded.as_str()).chain(elsewhere.iter().copied());
        let mut other: Vec<&str> =
            all.filter(|version| !version.is_empty() && *version != self.actual).collect();
        other.dedup();
        (!other.is_empty()).then(|| other.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_and_different_versions_are_reported() {
        let collation = |recorded: &str| Collation {
            oid: DEFAULT,
            schema: "pg_catalog".into(),
            name: "default".into(),
            provider: "c".into(),
            recorded: recorded.into(),
            actual: "2.41".into(),
            used: true,
        };
        assert_eq!(collation("2.41").passed(&[]), None);
        assert_eq!(collation("").passed(&["", ""]), None, "nothing is known");
        assert_eq!(collation("2.36").passed(&[]).as_deref(), Some("2.36"));
        // pg_upgrade records the new version, but the files were sorted by the old one.
        assert_eq!(collation("2.41").passed(&["2.36", "2.36"]).as_deref(), Some("2.36"));
        // The old host was upgraded while its databases existed.
        assert_eq!(collation("2.31").passed(&["2.31", "2.36"]).as_deref(), Some("2.31 and 2.36"));
        assert_eq!(collation("2.31").passed(&["2.31", "2.41"]).as_deref(), Some("2.31"));
    }
}
