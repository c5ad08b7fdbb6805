---
prepare_command: "{{ certificates_command | default('pgleap') }}"
prepare_home: "{{ lookup('env', 'HOME') }}/.config/pgleap"
prepare_local: "{{ prepare_home }}/clusters/{{ prepare_names.context }}"
prepare_pgleap: ["{{ prepare_command }}", --context, "{{ prepare_names.context }}"]
prepare_hosts: "{{ ansible_play_hosts_all | sort }}"
prepare_coordinators: "{{ prepare_hosts[:3] if prepare_hosts | length > 2 else prepare_hosts[:1] }}"
prepare_package_pattern: "{{ '-[0-9]*.rpm' if ansible_facts.os_family == 'RedHat' else '_*.deb' }}"
prepare_input:
  to: "{{ prepare_to | default(0) }}"
  bin_dir: "{{ prepare_bin_dir }}"
  unit: "{{ prepare_unit }}"
  replace: "{{ prepare_replace }}"
  members: "{{ prepare_hosts | map('extract', hostvars) | selectattr('prepare_described', 'defined') | map(attribute='prepare_described') }}"
  fleet: "{{ prepare_plan.fleet | default('') }}"
