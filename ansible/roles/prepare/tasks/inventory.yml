---
# Gives the members the groups and variables that the playbook prepare had given them.
- name: Find the installation
  ansible.builtin.import_tasks: state.yml

- name: Refuse a host without one
  ansible.builtin.fail:
    msg: >-
      The playbook prepare has not installed pgleap on this host, and the inventory has no groups pgleap_agents and
      pgleap_coordinators.
  when: prepare_names is not defined or 'agent.toml' not in prepare_files

- name: Choose the packages
  ansible.builtin.import_tasks: packages.yml

- name: Read the settings of the daemons
  ansible.builtin.command:
    argv: [grep, -hsE, '^(host = |PGLEAP_MEMBER=|PGLEAP_ADVERTISE=)', /etc/pgleap/agent.toml, /etc/pgleap/coordinator.conf]
  register: prepare_settings
  changed_when: false
  failed_when: prepare_settings.stdout | length == 0
  check_mode: false

- name: Set the variables of the agent
  ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
    agent_host: "{{ prepare_settings.stdout | regex_findall('host = \"(.*)\"') | first }}"
    certificates_dir: "{{ prepare_local }}"

- name: Set the variables of the coordinator
  ansible.builtin.set_fact: # noqa: var-naming[no-role-prefix]
    coordinator_member: "{{ prepare_settings.stdout | regex_findall('PGLEAP_MEMBER=(.*)') | first }}"
    coordinator_address: "{{ prepare_endpoint[0].strip('[]') }}"
    coordinator_port: "{{ prepare_endpoint[1] }}"
  vars:
    prepare_endpoint: "{{ prepare_settings.stdout | regex_findall('PGLEAP_ADVERTISE=(.*):([0-9]+)') | first }}"
  when: "'PGLEAP_ADVERTISE=' in prepare_settings.stdout"

- name: Assign the agents and the coordinators
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: "{{ ['pgleap_agents'] + (['pgleap_coordinators'] if 'PGLEAP_ADVERTISE=' in hostvars[item].prepare_settings.stdout else []) }}"
  loop: "{{ prepare_hosts }}"
  changed_when: false
