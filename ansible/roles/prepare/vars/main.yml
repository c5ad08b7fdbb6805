---
prepare_command: "{{ certificates_command | default('pgleap') }}"
prepare_home: "{{ lookup('env', 'HOME') }}/.config/pgleap"
prepare_local: "{{ prepare_home }}/clusters/{{ prepare_names.context }}"
prepare_pgleap: ["{{ prepare_command }}", --context, "{{ prepare_names.context }}"]
prepare_hosts: "{{ ansible_play_hosts_all | sort }}"
prepare_coordinators: "{{ prepare_hosts[:3] if prepare_hosts | length > 2 else prepare_hosts[:1] }}"
prepare_package_pattern: "{{ '-[0-9]*.rpm' if ansible_facts.os_family == 'RedHat' else '_*.deb' }}"
prepare_borrows: "{{ prepare_borrow | string | lower not in ['', 'false', 'no'] }}"
prepare_pattern: "{{ prepare_new_hosts or (prepare_borrow if prepare_borrows and prepare_borrow | string | lower not in ['true', 'yes'] else '') }}"
prepare_chosen: "{{ query('inventory_hostnames', prepare_pattern) if prepare_pattern else [] }}"
prepare_input:
  way: "{{ 'new_hosts' if prepare_new_hosts else 'borrow' if prepare_borrows else 'side_by_side' }}"
  is_chosen: "{{ inventory_hostname in prepare_chosen }}"
  accepts_no_replica: "{{ prepare_accept_no_replica | bool }}"
  to: "{{ prepare_to | default(0) }}"
  bin_dir: "{{ prepare_bin_dir }}"
  unit: "{{ prepare_unit }}"
  replace: "{{ prepare_replace }}"
  members: "{{ prepare_hosts | map('extract', hostvars) | selectattr('prepare_described', 'defined') | map(attribute='prepare_described') }}"
  fleet: "{{ prepare_plan.fleet | default('') }}"
  directories: "{{ prepare_directories }}"
  preview: "{{ prepare_preview ~ '/new' if ansible_check_mode else '' }}"
  allows_any_unit: "{{ agent_any_unit | default(false) | bool }}"
  exporters: "{{ prepare_member.exporters | default([]) }}"
prepare_preview: /var/cache/pgleap-check
prepare_verdict: "{{ prepare_reviewed.stdout | from_json }}"
prepare_backup_script: systemd-run --quiet --wait --pipe --collect --uid="$(stat -c %U /etc/pgleap/new)" /etc/pgleap/new/backup
