//! Adapts a statement to a server that runs PostgreSQL 9.6, or replicates with one. Others get it unchanged.

use std::borrow::Cow;

use pgleap_common::pg_version::{PgVersion, substitute};
use tokio_postgres::{Statement, ToStatement};

use crate::pglogical;

/// How a server differs from those for which statements are written.
#[derive(Debug, Clone, Copy)]
pub struct Dialect {
    /// The server's.
    pub version: PgVersion,
    /// It replicates through pglogical.
    pub pglogical: bool,
}

impl Dialect {
    /// `pglogical` is implied for a version without its own logical replication.
    pub fn new(version: PgVersion, pglogical: bool) -> Dialect {
        Dialect { version, pglogical: pglogical || version.needs_pglogical() }
    }

    /// The statement as the server needs it.
    pub fn adapt(self, sql: &str) -> Cow<'_, str> {
        if !self.pglogical {
            return Cow::Borrowed(sql);
        }
        let sql = substitute(sql, |name| pglogical::substitute(self.version, name));
        Cow::Owned(substitute(&sql, |name| self.version.substitute(name)))
    }
}

/// The text of a statement, or a prepared one.
pub trait Sql: Sync {
    /// What the driver gets.
    type Adapted: ToStatement + ToOwned<Owned: Send> + Sync + ?Sized;

    /// See [`Dialect::adapt`].
    fn adapted(&self, dialect: Dialect) -> Cow<'_, Self::Adapted>;
}

impl Sql for str {
    type Adapted = str;

    fn adapted(&self, dialect: Dialect) -> Cow<'_, str> {
        dialect.adapt(self)
    }
}

impl Sql for String {
    type Adapted = str;

    fn adapted(&self, dialect: Dialect) -> Cow<'_, str> {
        dialect.adapt(self)
    }
}

impl Sql for Statement {
    type Adapted = Statement;

    fn adapted(&self, _: Dialect) -> Cow<'_, Statement> {
        Cow::Borrowed(self)
    }
}
