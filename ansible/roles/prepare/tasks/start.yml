---
- name: Apply the fleet file
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Add the context of the command line
      ansible.builtin.blockinfile:
        path: "{{ prepare_home }}/config.toml"
        create: true
        mode: "0600"
        marker: "# {mark} {{ prepare_names.context }}"
        block: |
          [contexts.{{ prepare_names.context }}]
          coordinator = {{ prepare_addresses | map('regex_replace', '$', ':' ~ coordinator_port | default(7430)) | join(',') | to_json }}
          tls_dir = {{ (certificates_dir ~ '/issued/operator-' ~ coordinator_operator | default('ansible')) | to_json }}
      vars:
        prepare_addresses: >-
          {{ prepare_coordinators | map('extract', hostvars, 'coordinator_address') | map('regex_replace', '^(.*:.*)$', '[\1]') | list }}

    - name: Write the fleet file
      ansible.builtin.copy:
        content: "{{ prepare_plan.fleet }}"
        dest: "{{ certificates_dir }}/fleet.toml"
        mode: "0644"

    - name: Run pgleap fleet apply
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['fleet', 'apply', certificates_dir ~ '/fleet.toml'] }}"
      changed_when: true

    - name: Get the statements that fix tables
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick', '--fix-sql'] }}"
      changed_when: false
      failed_when: prepare_fixes.rc not in [0, 3]
      register: prepare_fixes

- name: Record that there may be an operation
  ansible.builtin.copy:
    content: "{{ prepare_names | to_json }}"
    dest: /etc/pgleap/prepared.json
    mode: "0644"

- name: Give tables a replica identity
  ansible.builtin.command:
    argv: "{{ ['runuser', '-u', prepare_described.user, '--'] + prepare_member.psql }}"
    stdin: "{{ prepare_fixes.stdout }}"
    chdir: /
  changed_when: true
  when: prepare_replica_identity | bool and prepare_member.is_primary

- name: Check the cluster
  delegate_to: localhost
  become: false
  run_once: true
  vars:
    prepare_has_checked: "{{ prepare_check.rc in [0, 3] }}"
  block:
    - name: Run pgleap check
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick'] }}"
      changed_when: false
      failed_when: false
      register: prepare_check

    - name: Count the warnings
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick', '--json'] }}"
      changed_when: false
      failed_when: prepare_counted.rc not in [0, 3]
      register: prepare_counted
      when: prepare_has_checked and not prepare_accept_warnings | bool

    # A completed check ends with the command to type next, which is not the one for the playbook.
    - name: Show the findings
      ansible.builtin.debug:
        msg: >-
          {{ (prepare_check.stdout | regex_replace(prepare_details, '\1')).splitlines()
          + (prepare_check.stderr_lines[:-1] if prepare_has_checked else prepare_check.stderr_lines)
          + (['Fix the errors, then run this playbook again.'] if prepare_check.rc else [])
          + (['To give tables without a key a replica identity, add -e prepare_replica_identity=true.'] if prepare_offers else [])
          + (['To accept the warnings, add -e prepare_accept_warnings=true.'] if prepare_warns else []) }}
      vars:
        prepare_details: '(?m)^(note .*)(\n .*)*'
        prepare_offers: "{{ 'REPLICA IDENTITY' in prepare_fixes.stdout and not prepare_replica_identity | bool }}"
        prepare_warns: "{{ prepare_counted is not skipped and (prepare_counted.stdout_lines[-1] | from_json).kind.Summary.warnings > 0 }}"
      failed_when: prepare_check.rc != 0 or prepare_warns

# They would take members out of HAProxy's configuration while these are not in the DCS.
- name: Suspend confd and consul-template until the cleanup
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      for unit in confd.service consul-template.service; do
        systemctl is-active --quiet $unit || continue
        mkdir -p /etc/systemd/system/$unit.d
        printf '[Unit]\nConditionPathExists=!/\n' >/etc/systemd/system/$unit.d/pgleap.conf
        systemctl daemon-reload
        systemctl stop $unit
        echo stopped
      done
  delegate_to: "{{ item }}"
  loop: "{{ prepare_hosts | union(prepare_names.balancers) }}"
  run_once: true
  register: prepare_confd
  changed_when: prepare_confd.stdout | length > 0

- name: Run pgleap start
  ansible.builtin.command:
    argv: "{{ prepare_pgleap + ['start', prepare_names.cluster] + (['--accept-warnings'] if prepare_accept_warnings | bool else []) }}"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: true
