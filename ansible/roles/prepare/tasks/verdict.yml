---
- name: Show the result
  ansible.builtin.debug:
    msg: "{{ prepare_outcome.lines }}"
  run_once: true
  when: prepare_check is defined or not prepare_outcome.may_start

# Ansible repeats the message of a failed task.
- name: Stop
  ansible.builtin.fail:
    msg: "{{ prepare_outcome.lines | first }}"
  run_once: true
  when: not prepare_outcome.may_start
