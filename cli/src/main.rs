//! `pgleap`: the coordinator and every operator verb.

use std::process::ExitCode;

fn main() -> ExitCode {
    pgleap_common::service::no_core_dumps();
    pgleap::main(pgleap_common::version!())
}
