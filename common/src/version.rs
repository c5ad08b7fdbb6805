//! The version and commit that `--version` prints.

#[doc(hidden)]
pub use git_version::git_version;

/// `git archive` replaces this placeholder with the commit; see `.gitattributes`.
const ARCHIVED_COMMIT: &str = "$Format:%h$";

/// Returns the version and commit of the calling binary, such as `1.2.3 (1a2b3c4)`.
///
/// Use it only in a `main.rs`: the crate that expands it is rebuilt after every commit.
#[macro_export]
macro_rules! version {
    () => {
        $crate::version::describe($crate::version::git_version!(
            args = ["--always", "--dirty", "--abbrev=7", "--exclude=*"],
            fallback = "unknown commit"
        ))
    };
}

/// Formats the version. The commit of an archive takes precedence, because an archive can be unpacked inside
/// an unrelated checkout.
#[doc(hidden)]
pub fn describe(checkout: &str) -> &'static str {
    let commit = if ARCHIVED_COMMIT.starts_with('$') { checkout } else { ARCHIVED_COMMIT };
    format!("{} ({commit})", env!("CARGO_PKG_VERSION")).leak()
}
