//! Commands for new nodes on the hosts of old nodes.

use pgleap_common::quote::sh;

use super::super::action::old_directories;
use super::super::draft::Draft;
use crate::fleet::NewNodeSpec;

const DISABLE: &str = "# rename the old Patroni's configuration file, and run its stop command of agent.toml";

pub(in crate::plan) fn borrow_member(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![
        DISABLE.to_owned(),
        format!("mv {} {}", sh(&draft.neighbor(node).unwrap_or_default().data_dir), sh(&node.seed_dir)),
    ]
}

pub(in crate::plan) fn convert_member(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    [
        vec![DISABLE.to_owned()],
        remove_old(draft, node),
        vec!["# run the new Patroni's start command of agent.toml".to_owned()],
    ]
    .concat()
}

pub(in crate::plan) fn remove_old(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    old_directories(draft, node)
        .iter()
        .map(|old| format!("rm -r {}   # with its WAL and its files in tablespaces", sh(&old.data_dir)))
        .collect()
}

pub(in crate::plan) fn take_port(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![format!("# set port = {}, and restart the server", draft.neighbor(node).unwrap_or_default().port)]
}

pub(in crate::plan) fn take_service(_: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    vec![
        "# pause the new Patroni; on the first host, remove the old cluster's keys from the DCS".to_owned(),
        "# put the new directories into the old Patroni's file, stop the new service, and start the old one"
            .to_owned(),
    ]
}

pub(in crate::plan) fn take_rest_port(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let old = draft.cluster.neighbor(node).map_or("", |old| &old.rest);
    vec![format!("# set restapi.listen and restapi.connect_address to those of {old}, and reload Patroni")]
}
