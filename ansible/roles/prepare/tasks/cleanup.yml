---
- name: Find the state of the operation
  ansible.builtin.import_tasks: state.yml

- name: Refuse while the operation is in progress
  ansible.builtin.fail:
    msg: The operation has not ended. Run "pgleap finish --take-port" or "pgleap cancel --wait" first.
  when: prepare_is_active

- name: Check whether an interrupted run has removed the command line
  ansible.builtin.stat:
    path: /usr/bin/pgleap
    get_checksum: false
  register: prepare_program

- name: Revoke the privileges, and restore the files of PgBouncer
  ansible.builtin.include_tasks: step.yml
  vars:
    prepare_step: remove
  when: "'new' in prepare_files and prepare_program.stat.exists"

- name: Keep the report on the control host
  ansible.builtin.shell:
    cmd: >-
      {{ prepare_pgleap | map('quote') | join(' ') }} report {{ prepare_names.cluster }}
      >{{ (prepare_home ~ '/' ~ prepare_names.context ~ '-report.md') | quote }}
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: true
  when: prepare_names is defined and (prepare_status.stdout | from_json).operations | length > 0

- name: Resume confd and consul-template
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      set -e
      for unit in confd.service consul-template.service; do
        [ -e /etc/systemd/system/$unit.d/pgleap.conf ] || continue
        rm /etc/systemd/system/$unit.d/pgleap.conf
        rmdir --ignore-fail-on-non-empty /etc/systemd/system/$unit.d
        systemctl daemon-reload
        systemctl start $unit
      done
  delegate_to: "{{ item }}"
  loop: "{{ prepare_hosts | union(prepare_names.balancers | default([])) }}"
  run_once: true
  changed_when: true

- name: Keep the old backups expiring
  ansible.builtin.import_tasks: expire.yml

- name: Remove the generated units
  ansible.builtin.import_tasks: remove_units.yml

- name: Remove the record of the operation
  ansible.builtin.file:
    path: /etc/pgleap/prepared.json
    state: absent

- name: Remove the context and the certificates
  delegate_to: localhost
  become: false
  run_once: true
  when: prepare_names is defined
  block:
    - name: Remove the context of the command line
      ansible.builtin.blockinfile:
        path: "{{ prepare_home }}/config.toml"
        marker: "# {mark} {{ prepare_names.context }}"
        state: absent

    - name: Remove the certificates and the fleet file
      ansible.builtin.file:
        path: "{{ prepare_local }}"
        state: absent

- name: Remove the agent
  ansible.builtin.include_role:
    name: pgleap.pgleap.agent
    tasks_from: uninstall.yml
  vars:
    agent_purge: true

- name: Remove the coordinator
  ansible.builtin.include_role:
    name: pgleap.pgleap.coordinator
    tasks_from: uninstall.yml
  vars:
    coordinator_purge: true

- name: Remove the generated files and the copies of the packages
  ansible.builtin.shell:
    cmd: >-
      rm -rf /etc/pgleap/new /var/cache/pgleap/pgleap*.deb /var/cache/pgleap/pgleap*.rpm
      && { rmdir /etc/pgleap /var/cache/pgleap /var/lib/pgleap 2>/dev/null || true; }
  changed_when: true
