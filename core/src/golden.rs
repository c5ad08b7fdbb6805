//! Golden files for tests: texts that people read, kept under version control and compared byte for byte.

use std::path::Path;

/// Fails if `text` differs from the file (a path below the repository's root). If `PGLEAP_UPDATE_GOLDEN` is
/// set, writes the file instead.
pub fn check(file: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
    if std::env::var_os("PGLEAP_UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        return std::fs::write(&path, text).unwrap();
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    let differs = kept.lines().zip(text.lines()).position(|(a, b)| a != b);
    assert!(
        kept == text,
        "{file} is stale from line {}: review the difference, and if it is intended, \
         run the test again with PGLEAP_UPDATE_GOLDEN=1\n--- now:\n{text}",
        differs.unwrap_or_else(|| kept.lines().count().min(text.lines().count())) + 1,
    );
}
