use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

fn server_down() -> Diagnostic {
    Diagnostic::new(Code::ServerDown, "no server").with_detail("It exited.").with_hint("Start it.")
}

#[test]
fn status_has_the_fields_and_the_whole_text() {
    let status = server_down().context("step a").into_status(tonic::Code::Unavailable);
    assert_eq!(status.message(), "step a: no server. It exited. Start it.");
    let received = Diagnostic::from_status(&status).unwrap();
    assert_eq!(received.code(), Some(Code::ServerDown));
    assert_eq!((&*received.detail, &*received.hint), ("It exited.", "Start it."));
    assert_eq!(Diagnostic::from_status(&Status::unavailable("no server")), None);
}

#[test]
fn long_text_is_sent_once_and_keeps_its_code() {
    let status = server_down().with_detail("x".repeat(4000)).into_status(tonic::Code::Unavailable);
    assert!(status.details().len() < 20);
    let received = Diagnostic::from_status(&status).unwrap();
    assert!(received.is(Code::ServerDown) && received.message.ends_with("x Start it."));
}

#[test]
fn default_code_replaces_only_an_unspecified_one() {
    assert!(server_down().or_code(Code::Internal).is(Code::ServerDown));
    assert!(Diagnostic::unspecified("x").or_code(Code::Internal).is(Code::Internal));
    assert!(Diagnostic::or_text(None, "x").or_code(Code::Internal).is(Code::Internal));
}
