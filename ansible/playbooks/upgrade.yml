---
# Safe while operations are running. Daemons of different releases do not work together, so the packages are installed
# first, and the daemons then restart in quick succession. The playbook stops at the first host that fails; run it again
# to continue.
- name: Check that no switchover is running
  hosts: pgleap_coordinators:pgleap_agents
  gather_facts: false
  any_errors_fatal: true
  tasks: &refuse_switchover
    - name: Refuse during a switchover
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: refuse_switchover.yml

- name: Install the coordinators' package
  hosts: pgleap_coordinators
  become: true
  any_errors_fatal: true
  tasks:
    - name: Install the package
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: stage.yml

- name: Install the agents' package
  hosts: pgleap_agents
  become: true
  any_errors_fatal: true
  tasks:
    - name: Install the package
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: stage.yml

- name: Check that no switchover has started meanwhile
  hosts: pgleap_coordinators:pgleap_agents
  gather_facts: false
  any_errors_fatal: true
  tasks: *refuse_switchover

# The group needs a majority of one release. Clients do not depend on it.
- name: Restart the coordinators together
  hosts: pgleap_coordinators
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Restart a coordinator
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: restart.yml

# Load balancers ask the agents which standbys may serve reads.
- name: Restart the agents one at a time
  hosts: pgleap_agents
  become: true
  gather_facts: false
  serial: 1
  max_fail_percentage: 0
  tasks:
    - name: Restart an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: restart.yml
