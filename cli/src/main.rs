//! `pgleap`: the coordinator and the command line.

use std::process::ExitCode;

fn main() -> ExitCode {
    pgleap_common::service::no_core_dumps();
    pgleap::main(pgleap_common::version!())
}
