---
# Removes everything that prepare.yml has installed, after "pgleap finish --take-port" or "pgleap cancel".
- name: Remove pgleap from the members
  hosts: "{{ prepare_members | default('all') }}"
  become: true
  any_errors_fatal: true
  gather_subset: [min]
  tasks:
    - name: Clean up a member
      ansible.builtin.include_role:
        name: pgleap.pgleap.prepare
        tasks_from: cleanup.yml
