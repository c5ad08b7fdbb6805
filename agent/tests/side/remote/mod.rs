//! Servers that are reached only by SQL, without a superuser.

mod ddl;
