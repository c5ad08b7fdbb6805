---
- name: Look for an earlier installation
  ansible.builtin.find:
    paths: /etc
    recurse: true
    depth: 2
    file_type: any
    patterns: [agent.toml, coordinator.conf, new, prepared.json]
  register: prepare_found

- name: Note its files
  ansible.builtin.set_fact:
    prepare_files: "{{ prepare_found.files | map(attribute='path') | select('match', '/etc/pgleap/') | map('basename') | list }}"
    prepare_is_active: false

- name: Refuse an installation that these playbooks have not made
  ansible.builtin.fail:
    msg: pgleap is installed on this host in another way. Use that installation, or remove it with the playbook uninstall.
  when: prepare_files | length > 0 and 'new' not in prepare_files

- name: Query the coordinators
  vars:
    prepare_recorded: >-
      {{ prepare_hosts | map('extract', hostvars) | selectattr('prepare_files', 'contains', 'prepared.json')
      | map(attribute='inventory_hostname') | list }}
  when: prepare_recorded | length > 0
  block:
    - name: Read the name of the cluster
      ansible.builtin.slurp:
        src: /etc/pgleap/prepared.json
      delegate_to: "{{ prepare_recorded | first | default(inventory_hostname) }}"
      register: prepare_record
      run_once: true

    - name: Note the name
      ansible.builtin.set_fact:
        prepare_names: "{{ prepare_record.content | b64decode | from_json }}"

    - name: Check the name
      ansible.builtin.import_tasks: names.yml

    - name: Get the status
      ansible.builtin.command:
        argv: "{{ prepare_pgleap + ['--json', 'status'] }}"
      delegate_to: localhost
      become: false
      run_once: true
      changed_when: false
      check_mode: false
      register: prepare_status

    - name: Note whether an operation is in progress
      ansible.builtin.set_fact:
        prepare_is_active: >-
          {{ (prepare_status.stdout | from_json).operations | rejectattr('state', 'in', ['finished', 'cancelled']) | list | length > 0 }}
