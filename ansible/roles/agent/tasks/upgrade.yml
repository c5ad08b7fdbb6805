---
- name: Install the new package
  ansible.builtin.import_tasks: stage.yml

- name: Run the installed binary
  ansible.builtin.import_tasks: restart.yml
