---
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
  delegate_to: localhost
  become: false
  run_once: true

- name: Apply the fleet file
  ansible.builtin.import_tasks: apply.yml

- name: Get the statements that fix tables
  ansible.builtin.command:
    argv: "{{ prepare_pgleap + ['check', prepare_names.cluster, '--quick', '--fix-sql'] }}"
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: false
  failed_when: prepare_fixes.rc not in [0, 3]
  register: prepare_fixes
  when: prepare_replica_identity | bool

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
  ansible.builtin.import_tasks: check.yml

- name: Stop at errors and warnings
  ansible.builtin.import_tasks: verdict.yml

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

- name: Have HAProxy follow while an agent is down
  ansible.builtin.command: # noqa: command-instead-of-module
    cmd: systemctl enable --quiet --now pgleap-haproxy-stand-in.service
    removes: /etc/systemd/system/pgleap-haproxy-stand-in.service

- name: Start the operation, or rehearse it
  ansible.builtin.command:
    argv: >-
      {{ prepare_pgleap + (['rehearse', '--yes'] if prepare_rehearse | bool else ['start']) + [prepare_names.cluster]
      + (['--accept-warnings'] if prepare_outcome.has_warnings else []) }}
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: true
  failed_when: false
  register: prepare_started

- name: Show its result
  ansible.builtin.debug:
    msg: "{{ (prepare_started.stderr_lines + prepare_started.stdout_lines) | reject('search', 'next:? +pgleap start') | list + [prepare_next] }}"
  vars:
    prepare_next: >-
      {{ 'Run this playbook again after a fix.' if prepare_started.rc != 0 else 'To start, run this playbook without prepare_rehearse.' }}
  run_once: true
  failed_when: prepare_started.rc != 0
  when: prepare_rehearse | bool or prepare_started.rc != 0

- name: End after a rehearsal, which has undone itself
  ansible.builtin.meta: end_play
  when: prepare_rehearse | bool
