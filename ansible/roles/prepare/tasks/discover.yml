---
# Changes nothing, except that with --check it writes the generated files to their temporary directory.
- name: Discover Patroni and what surrounds it
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: describe

- name: Note the description
  ansible.builtin.set_fact:
    prepare_described: "{{ prepare_result.stdout | from_json }}"

- name: Choose ports and directories
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: plan
  run_once: true

- name: Note the plan
  ansible.builtin.set_fact:
    prepare_plan: "{{ prepare_planned }}"
    prepare_names:
      cluster: "{{ prepare_planned.cluster }}"
      context: "{{ prepare_names.context | default(prepare_context or prepare_planned.cluster) }}"
      balancers: "{{ prepare_names.balancers | default([]) | union(prepare_balancers.split(',') | map('trim') | select | list) }}"
  vars:
    prepare_planned: "{{ prepare_result.stdout | from_json }}"

- name: Check the names
  ansible.builtin.import_tasks: names.yml

- name: Refuse a context that leads to another cluster
  ansible.builtin.fail:
    msg: "{{ prepare_home }}/config.toml already has the context {{ prepare_names.context }}. Choose another with prepare_context."
  run_once: true
  when:
    - "'new' not in prepare_files"
    - (prepare_home ~ '/config.toml') is file
    - "'[contexts.' ~ prepare_names.context ~ ']' in lookup('file', prepare_home ~ '/config.toml')"

- name: Create the temporary directory of the generated files
  ansible.builtin.file:
    path: "{{ prepare_preview }}/new"
    state: directory
    owner: "{{ prepare_described.user }}"
    mode: "0700"
  when: ansible_check_mode

- name: Check that every member can be configured
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: configure --dry-run

- name: Set the variables of the agent and the coordinator
  ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
    prepare_member: "{{ prepare_own }}"
    agent_host: "{{ prepare_own.host }}"
    agent_address: "{{ prepare_own.address }}"
    agent_user: "{{ prepare_described.user }}"
    agent_roots: "{{ prepare_own.roots }}"
    agent_writable: "{{ prepare_own.writable }}"
    agent_programs: "{{ prepare_own.programs }}"
    agent_units: "{{ prepare_own.units }}"
    agent_settings: "{{ prepare_own.settings }}"
    coordinator_address: "{{ coordinator_address | default(prepare_own.address) }}"
    coordinator_member: "{{ prepare_hosts.index(inventory_hostname) + 1 }}"
  vars:
    prepare_own: "{{ prepare_result.stdout | from_json }}"
