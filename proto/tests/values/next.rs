use pgleap_proto::Next;
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::fleet::suggestion::Subcommand;

#[test]
fn text_has_the_first_command_and_the_rest_in_parentheses() {
    assert_eq!(Next::default().to_string(), "");
    let finish = Next::run(Subcommand::Finish, "shop").options("--take-port");
    assert_eq!(finish.to_string(), "pgleap finish shop --take-port");
    let with_rollback = finish.remark("cannot be undone").or("or roll back", Subcommand::Reverse, "shop");
    assert_eq!(
        with_rollback.to_string(),
        "pgleap finish shop --take-port   (cannot be undone; or roll back: pgleap reverse shop)"
    );
}

#[test]
fn json_has_only_the_text() {
    let mut status = OperationStatus::default();
    status.suggest(Next::run(Subcommand::Retry, "shop"));
    let json = serde_json::to_value(&status).unwrap();
    assert_eq!(json["next"], "pgleap retry shop");
    assert_eq!(json.get("suggestions"), None);
}
