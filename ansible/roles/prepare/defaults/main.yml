---
prepare_accept_warnings: false
prepare_replica_identity: false
prepare_backup: true
prepare_replace: {}
prepare_bin_dir: ""
prepare_unit: ""
prepare_context: ""
prepare_packages: "{{ lookup('env', 'PWD') }}/target/packages"
prepare_borrow: ""
prepare_new_hosts: ""
prepare_balancers: ""
prepare_accept_no_replica: false
prepare_rehearse: false
prepare_directories: {}
