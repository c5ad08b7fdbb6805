//! Compares hand-made entries. `tests/relink` compares whole directories.

use super::*;

fn primary(path: &str) -> ManifestEntry {
    ManifestEntry {
        root: "data".into(),
        path: path.into(),
        kind: Kind::File.into(),
        size: 8192,
        mode: 0o600,
        ..ManifestEntry::default()
    }
}

fn local(path: &str) -> LocalEntry {
    LocalEntry {
        root: "data".into(),
        path: path.into(),
        file: PathBuf::new(),
        kind: Kind::File,
        size: 8192,
        mode: 0o600,
        inode: (1, 2),
        links: 2,
        target: String::new(),
        fork: None,
        unlogged: false,
    }
}

#[test]
fn every_attribute_is_compared() {
    let linked = ManifestEntry { linked_to: "base/5/1".into(), ..primary("base/5/1") };
    assert_eq!(attributes(&linked, &local("base/5/1"), true), None);
    assert_eq!(attributes(&primary("f"), &local("f"), false), None);
    let describe =
        |primary: &ManifestEntry, local: &LocalEntry, shares| attributes(primary, local, shares).unwrap();
    assert!(describe(&linked, &local("base/5/1"), false).contains("but not here"));
    assert!(describe(&primary("f"), &local("f"), true).contains("a copy on the primary"));
    assert!(
        describe(&primary("f"), &LocalEntry { size: 1, ..local("f") }, false)
            .contains("8192 bytes on the primary, 1")
    );
    assert!(describe(&primary("f"), &LocalEntry { mode: 0o640, ..local("f") }, false).contains("mode 0600"));
    let link = |target: &str| LocalEntry { kind: Kind::Symlink, target: target.into(), ..local("f") };
    assert!(describe(&primary("f"), &link("/x"), false).contains("a symbolic link here"));
    let primary_link = ManifestEntry { kind: Kind::Symlink.into(), target: "/y".into(), ..primary("f") };
    assert!(describe(&primary_link, &link("/x"), false).contains("points to /y"));
    assert_eq!(attributes(&primary_link, &link("/y"), true), None);
}

#[test]
fn first_differences_are_listed_and_the_rest_counted() {
    let mut verdict = Verdict::default();
    for number in 0..25 {
        verdict.count(Checked { file: true, difference: Some(number.to_string()), ..Checked::default() });
    }
    let output = verdict.output();
    assert!(!output.equal);
    assert_eq!(output.differences.len(), MAX_REPORTED + 1);
    assert_eq!(output.differences[MAX_REPORTED], "and 5 more");
    assert!(!Verdict::default().output().equal, "nothing compared is nothing proven");
}

#[tokio::test]
async fn a_broken_manifest_is_an_error_and_never_a_verdict() {
    let dir = tempfile::tempdir().unwrap();
    let root = Root { name: "data".into(), dir: dir.path().into(), start: String::new(), wal: None };
    let trees = vec![Tree { root, link_source: dir.path().into() }];
    let manifest = tokio_stream::iter([Err(Status::failed_precondition("a server runs"))]);
    let result = compare(manifest, trees, |_| {}).await;
    assert!(matches!(result, Err(CompareError::Primary(_))));
}

#[tokio::test]
async fn an_absent_directory_and_an_unknown_tablespace_are_differences() {
    let root = Root { name: "data".into(), dir: "/nonexistent".into(), start: String::new(), wal: None };
    let trees = vec![Tree { root, link_source: "/nonexistent".into() }];
    let unknown = ManifestEntry { root: "tblspc/1".into(), ..primary("PG_18_2/5/1") };
    let manifest = tokio_stream::iter([Ok(primary("a")), Ok(unknown)]);
    let output = compare(manifest, trees, |_| {}).await.unwrap();
    assert_eq!(output.differences, ["data: a: missing here", "tblspc/1: PG_18_2/5/1: missing here"]);
}
