//! The statements with which an agent writes system catalogs directly, where no command does the job.
//! `docs/catalogs.md` has the reasons and the locks. Those that a plan shows are in [`pgleap_common::statements`].

use pgleap_common::unsplit;
use pgleap_proto::Lsn;

use crate::sql::{ident, literal};

/// The condition for the subscription `$2` of the database `$1`.
#[macro_export]
macro_rules! named_subscription {
    () => {
        " WHERE subdbid = (SELECT oid FROM pg_database WHERE datname::text = $1) AND subname::text = $2"
    };
}

/// PL/pgSQL that gives the temporary function in the variable `name` to the role in `owner`. It records no dependency,
/// which would make DROP ROLE fail; see `drop_unused_readers` in `owners.sql`.
///
/// Members of `pg_read_all_data` can use this session's temporary schema. So only the bootstrap superuser (10) gets
/// EXECUTE, and what a previous owner may have altered is reset.
pub(crate) const GIVE_FUNCTION: &str = "\
    DECLARE acl aclitem[] := ARRAY[makeaclitem(10::oid, 10::oid, 'EXECUTE', false)]; BEGIN \
    UPDATE pg_proc SET proowner = owner, proacl = acl, prosecdef = true, proconfig = NULL \
    WHERE oid = to_regproc(name) \
      AND (proowner = owner AND proacl = acl AND prosecdef AND proconfig IS NULL) IS NOT TRUE; END";

/// Gives extensions to roles, as the JSON object `$1` pairs them. One that an ordinary role owns stays as it is.
pub(crate) const GIVE_EXTENSIONS: &str = "WITH wanted AS (SELECT e.tableoid AS class, e.oid AS id, r.oid AS owner \
      FROM pg_extension e JOIN pg_roles r ON rolname::text = $1::text::jsonb ->> extname::text \
      WHERE extowner IN (SELECT oid FROM pg_roles WHERE rolsuper) AND NOT rolsuper), \
    here AS (SELECT oid FROM pg_database WHERE datname = current_database()), \
    given AS (UPDATE pg_extension e SET extowner = owner FROM wanted WHERE e.oid = id), \
    former AS (DELETE FROM pg_shdepend USING wanted, here \
      WHERE (dbid, classid, objid, deptype) = (here.oid, class, id, 'o')) \
    INSERT INTO pg_shdepend SELECT here.oid, class, id, 0, 'pg_authid'::regclass, owner, 'o' FROM wanted, here";

/// Sets the [record](crate::labels) `$1` to `$2`.
pub(crate) const PUT_LABEL: &str = "WITH changed AS (UPDATE pg_shseclabel SET label = $2 \
    WHERE classoid = 0 AND provider = 'pgleap ' || $1 RETURNING 1) \
    INSERT INTO pg_shseclabel SELECT 0, 0, 'pgleap ' || $1, $2 WHERE NOT EXISTS (TABLE changed)";

/// Sets the records whose keys start with `$1` to an empty string.
pub(crate) const CLEAR_LABELS: &str =
    "UPDATE pg_shseclabel SET label = '\"\"' WHERE classoid = 0 AND strpos(provider, 'pgleap ' || $1) = 1";

/// Removes the records whose keys start with `$1`.
pub(crate) const REMOVE_LABELS: &str =
    "DELETE FROM pg_shseclabel WHERE classoid = 0 AND strpos(provider, 'pgleap ' || $1) = 1";

/// Adds the pages `$3`, with the numbers `$2`, to large object `$1`.
pub(crate) const APPEND_PAGES: &str =
    "INSERT INTO pg_largeobject SELECT $1::oid, * FROM unnest($2::int[], $3::bytea[])";

/// Builds the statements that repair sequence `$1`. `OWNER TO` changes nothing, but `LOCK` rejects sequences.
pub(crate) const REPAIR_SEQUENCE: &str = "\
    SELECT format('SET LOCAL session_replication_role = replica; SET LOCAL pgleap.local = internal; \
      SET LOCAL lock_timeout = 10000; ALTER SEQUENCE %1$s OWNER TO %2$s; \
      CREATE UNLOGGED SEQUENCE %3$s MINVALUE %4$s MAXVALUE %5$s START %6$s; \
      UPDATE pg_class c SET relfilenode = o.relfilenode, reltablespace = o.reltablespace FROM pg_class o \
      WHERE c.oid IN (%7$L, %3$L::regclass) AND o.oid IN (%7$L, %3$L::regclass) AND c.oid <> o.oid; \
      DROP SEQUENCE %3$s', \
      oid::regclass, relowner::regrole, format('%s.%I', relnamespace::regnamespace, 'pgleap_' || gen_random_uuid()), \
      seqmin, seqmax, seqstart, oid) \
    FROM pg_sequence JOIN pg_class ON oid = seqrelid WHERE oid = $1";

/// Disables subscription `$2` of database `$1`.
pub const DISABLE_SUBSCRIPTION: &str = "UPDATE pg_subscription SET subenabled = false FROM pg_database d \
    WHERE d.oid = subdbid AND datname::text = $1 AND subname::text = $2 AND subenabled";

/// Disables the subscriptions `$1` of all databases with their streams, and removes the names of their slots.
/// `ALTER SUBSCRIPTION` reaches only its own database, and from PostgreSQL 16 on wakes the worker. It sets
/// these columns of the shared catalog.
pub const DETACH_SUBSCRIPTIONS: &str = concat!(
    "UPDATE pg_subscription SET subenabled = false, subslotname = NULL \
    WHERE ",
    unsplit!("subname"),
    " = $1 AND (subenabled OR subslotname IS NOT NULL)"
);

/// Disables subscription `$2` of database `$1`, and removes the name of its slot.
pub const DETACH_SUBSCRIPTION: &str =
    concat!("UPDATE pg_subscription SET subenabled = false, subslotname = NULL", named_subscription!());

/// Gives the detached subscription `$2` of database `$1` the slot `$3`, and enables it if `$4`.
pub const ATTACH_SUBSCRIPTION: &str = concat!(
    "UPDATE pg_subscription SET subslotname = $3::text::name, subenabled = $4",
    named_subscription!(),
    " AND subslotname IS NULL"
);

/// Adds the tables `$3` to subscription `$2` of database `$1`, without copying them.
pub const ADD_READY_TABLES: &str = concat!(
    "INSERT INTO pg_subscription_rel SELECT oid, name::regclass, 'r', '0/0' \
         FROM pg_subscription, unnest($3::text[]) AS name",
    named_subscription!()
);

/// Enables the subscriptions of this name in these databases, of which the session's is one.
pub fn enable_subscriptions(name: &str, databases: &[&str]) -> String {
    let names: Vec<String> = databases.iter().map(|database| literal(database)).collect();
    format!(
        "ALTER SUBSCRIPTION {} ENABLE; UPDATE pg_subscription s SET subenabled = true FROM pg_database d \
         WHERE d.oid = s.subdbid AND d.datname IN ({}) AND s.subname = {} AND s.subslotname IS NOT NULL \
           AND NOT s.subenabled",
        ident(name),
        names.join(", "),
        literal(name)
    )
}

/// Adds all tables to a subscription, and marks those that wait for a position as ready.
pub(crate) fn follow_all_tables(name: &str) -> String {
    format!(
        "{}; UPDATE pg_subscription_rel SET srsubstate = 'r' FROM pg_subscription s \
         WHERE s.oid = srsubid AND subname = {} AND srsubstate = 's'",
        pgleap_common::statements::follow_tables(name),
        literal(name)
    )
}

/// Sets the positions of a subscription's tables back to `lsn`. The statement returns a row for each that was past it.
pub fn rewind_tables(subscription: &str, lsn: Lsn) -> String {
    format!(
        "UPDATE pg_subscription_rel SET srsublsn = '{lsn}' FROM pg_subscription s \
         WHERE s.oid = srsubid AND subname = {} AND srsubstate = 's' AND srsublsn > '{lsn}' RETURNING 1",
        literal(subscription)
    )
}

/// The sequences of a subscription in the session's database.
pub struct SubscribedSequences {
    /// An expression for the subscription's OID.
    pub subscription: String,
}

impl SubscribedSequences {
    /// Those of the subscription with this name.
    pub fn of(name: &str) -> Self {
        let subscription = format!(
            "(SELECT s.oid FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
               WHERE s.subname = {} AND d.datname = current_database())",
            literal(name)
        );
        Self { subscription }
    }

    fn condition(&self) -> String {
        format!("srsubid = {} AND srrelid IN (SELECT seqrelid FROM pg_sequence)", self.subscription)
    }

    /// What a query names after FROM. It ends with a condition.
    pub fn rows(&self) -> String {
        format!("pg_subscription_rel WHERE {}", self.condition())
    }

    /// Removes all of them.
    pub fn remove(&self) -> String {
        format!("DELETE FROM pg_subscription_rel WHERE {}", self.condition())
    }

    /// Replaces them with all logged sequences outside this schema.
    pub fn replace(&self, except_schema: &str) -> String {
        format!(
            "{}; INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate) \
             SELECT {}, oid, 'r' FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p' \
             AND relnamespace IS DISTINCT FROM to_regnamespace({})",
            self.remove(),
            self.subscription,
            literal(&ident(except_schema))
        )
    }
}

/// Creates a role, with this OID if that is free and not a built-in one.
pub fn create_role(name: &str, oid: u32) -> String {
    format!(
        "CREATE ROLE {}; UPDATE pg_authid SET oid = {oid} \
         WHERE rolname = {} AND {oid} >= 16384 AND NOT EXISTS (SELECT FROM pg_authid WHERE oid = {oid})",
        ident(name),
        literal(name)
    )
}
