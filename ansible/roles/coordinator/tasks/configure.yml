---
- name: Issue the control host's operator certificate
  ansible.builtin.include_role:
    name: pgleap.pgleap.certificates
  vars:
    certificates_role: operator
    certificates_name: "{{ coordinator_operator }}"

- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/pgleap
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Issue the coordinator's certificate
  ansible.builtin.include_role:
    name: pgleap.pgleap.certificates
  vars:
    certificates_role: coordinator
    certificates_name: "{{ inventory_hostname }}"
    certificates_dest: /etc/pgleap/coordinator-tls
    certificates_owner: pgleap
    certificates_group: pgleap

- name: Check whether any coordinator has data
  ansible.builtin.stat:
    path: "{{ coordinator_data }}/coordinator.redb"
    get_checksum: false
  delegate_to: "{{ item }}"
  loop: "{{ coordinator_hosts }}"
  register: coordinator_found

- name: Decide whether to create a new group
  ansible.builtin.set_fact:
    coordinator_begins: >-
      {{ inventory_hostname == coordinator_hosts[0]
      and coordinator_found.results | selectattr('stat.exists') | length == 0 }}

- name: List the members of the group
  ansible.builtin.command:
    argv: "{{ coordinator_ask + ['members', 'list'] }}"
  delegate_to: localhost
  become: false
  register: coordinator_group_before
  changed_when: false
  check_mode: false
  when: not coordinator_begins
  until: coordinator_group_before.rc == 0 and (coordinator_group_before.stdout | from_json).leader | default(0) | int > 0
  retries: 30
  delay: 1

- name: Add the coordinator to the group
  ansible.builtin.command:
    argv: >-
      {{ coordinator_ask + ['members', 'add', '--member', coordinator_member | string, '--address', coordinator_endpoint] }}
  delegate_to: localhost
  become: false
  changed_when: true
  when:
    - not coordinator_begins
    - coordinator_member | int not in (coordinator_group_before.stdout | from_json).members | map(attribute='id') | map('int')

- name: Write the configuration
  ansible.builtin.template:
    src: coordinator.conf.j2
    dest: /etc/pgleap/coordinator.conf
    owner: root
    group: root
    mode: "0644"
  vars:
    coordinator_join: "{{ '' if coordinator_begins else coordinator_others }}"
  notify: Restart pgleap coordinator

- name: Enable and start the coordinator
  ansible.builtin.systemd_service:
    name: pgleap-coordinator.service
    daemon_reload: true
    enabled: true
    state: started
  register: coordinator_started

- name: Restart the coordinator if needed
  ansible.builtin.meta: flush_handlers

- name: Wait until the coordinator has joined the group
  ansible.builtin.import_tasks: wait.yml

# Only a member without data reads PGLEAP_BEGIN or PGLEAP_JOIN. After this change, a member that loses its disk is
# rejected instead of creating a second group.
- name: Configure the other members as join addresses in case of disk loss
  ansible.builtin.template:
    src: coordinator.conf.j2
    dest: /etc/pgleap/coordinator.conf
    owner: root
    group: root
    mode: "0644"
  vars:
    coordinator_join: "{{ coordinator_others }}"
  when: coordinator_begins
