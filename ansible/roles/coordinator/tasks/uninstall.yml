---
- name: Remove the package, which stops the coordinator
  ansible.builtin.package:
    name: pgleap
    state: absent

- name: Remove the coordinator's configuration
  ansible.builtin.file:
    path: /etc/pgleap/coordinator.conf
    state: absent

- name: Remove the coordinator's data and certificate
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - "{{ coordinator_data }}"
    - /etc/pgleap/coordinator-tls
  when: coordinator_purge | bool
