---
# Safe while operations are running: the Raft leader transfers leadership first, and each agent reattaches to its
# running jobs. The playbook stops at the first host that fails.
- name: Upgrade the coordinators one at a time
  hosts: pgleap_coordinators
  become: true
  serial: 1
  max_fail_percentage: 0
  tasks:
    - name: Upgrade a coordinator
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: upgrade.yml

- name: Upgrade the agents one at a time
  hosts: pgleap_agents
  become: true
  serial: 1
  max_fail_percentage: 0
  tasks:
    - name: Upgrade an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: upgrade.yml
