---
- name: Find out whether the coordinator was replaced
  ansible.builtin.import_tasks: replaced.yml

- name: Request its restart
  ansible.builtin.debug:
    msg: The coordinator runs a binary that was replaced.
  when: coordinator_is_replaced
  changed_when: true
  notify: Restart pgleap coordinator

- name: Restart the coordinator
  ansible.builtin.meta: flush_handlers

- name: Wait until the coordinator has rejoined the group
  ansible.builtin.import_tasks: wait.yml
