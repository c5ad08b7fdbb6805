---
# Finish or cancel all operations first. PostgreSQL keeps running, even if an agent started it. pgleap's state stays on
# the hosts unless you pass -e agent_purge=true -e coordinator_purge=true.
- name: Remove the agents
  hosts: pgleap_agents
  become: true
  tasks:
    - name: Remove an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: uninstall.yml

- name: Remove the coordinators
  hosts: pgleap_coordinators
  become: true
  tasks:
    - name: Remove a coordinator
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: uninstall.yml
