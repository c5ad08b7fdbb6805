---
- name: Choose the packages
  ansible.builtin.import_tasks: packages.yml

- name: Install the command line
  ansible.builtin.include_role:
    name: pgleap.pgleap.coordinator
    tasks_from: package.yml
  vars:
    coordinator_is_configured: "{{ 'coordinator.conf' in prepare_files }}"

- name: Discover Patroni, PgBouncer and HAProxy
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
  when:
    - "'new' not in prepare_files"
    - (prepare_home ~ '/config.toml') is file
    - "'[contexts.' ~ prepare_names.context ~ ']' in lookup('file', prepare_home ~ '/config.toml')"

- name: Show the plan
  ansible.builtin.debug:
    msg: "{{ prepare_plan.summary + (['To accept the warnings, add -e prepare_accept_warnings=true.'] if prepare_warns else []) }}"
  vars:
    prepare_warns: "{{ prepare_plan.summary | select('match', 'warning') | list | length > 0 and not prepare_accept_warnings | bool }}"
  failed_when: prepare_warns
  run_once: true

- name: Check that every member can be configured
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: configure --dry-run

- name: Create the directory of the generated files
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    owner: "{{ item.owner }}"
    mode: "{{ item.mode }}"
  loop:
    - { path: /etc/pgleap, owner: root, mode: "0755" }
    - { path: /etc/pgleap/new, owner: "{{ prepare_described.user }}", mode: "0700" }

- name: Generate the files
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: configure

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
    certificates_dir: "{{ prepare_local }}"
  vars:
    prepare_own: "{{ prepare_result.stdout | from_json }}"

- name: Try the addresses that clients use
  ansible.builtin.import_tasks: step.yml
  vars:
    prepare_step: services

- name: Add them to the plan
  ansible.builtin.set_fact:
    prepare_plan:
      fleet: "{{ prepare_plan.fleet ~ prepare_tried | map(attribute='fleet') | join }}"
      summary: "{{ prepare_plan.summary + prepare_tried | map(attribute='summary') | flatten | unique }}"
  vars:
    prepare_tried: "{{ prepare_hosts | map('extract', hostvars, ['prepare_result', 'stdout']) | map('from_json') | list }}"

- name: Write the unit that holds the address of vip-manager
  ansible.builtin.copy:
    content: "{{ prepare_member.hold_unit }}"
    dest: /etc/systemd/system/pgleap-hold-address.service
    mode: "0644"
  when: prepare_member.hold_unit | length > 0

- name: Write the unit of the new Patroni
  ansible.builtin.copy:
    content: "{{ prepare_member.unit }}"
    dest: /etc/systemd/system/pgleap-patroni.service
    mode: "0644"

- name: Keep it from starting at boot before the upgrade
  ansible.builtin.systemd_service:
    name: pgleap-patroni.service
    daemon_reload: true
    enabled: false

- name: Look for polkit, through which the agent starts and stops Patroni
  ansible.builtin.shell: command -v pkaction # noqa: command-instead-of-shell
  register: prepare_polkit
  changed_when: false
  failed_when: false

- name: Install polkit
  ansible.builtin.package:
    name: "{{ 'polkit' if ansible_facts.os_family == 'RedHat' else 'polkitd' }}"
  when: prepare_polkit.rc != 0

- name: Assign the agents and the coordinators
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: "{{ ['pgleap_agents'] + (['pgleap_coordinators'] if item in prepare_coordinators else []) }}"
  loop: "{{ prepare_hosts }}"
  changed_when: false
