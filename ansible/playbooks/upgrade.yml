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

# A switchover or finish can begin just before that restart, and its clients then wait for its agents.
- name: Restart the agents of interrupted switchovers together
  hosts: pgleap_agents
  become: true
  gather_facts: false
  tasks:
    - name: Read the status
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: status.yml

    - name: Find their hosts
      ansible.builtin.set_fact:
        upgrade_is_awaited: >-
          {{ agent_host | default(inventory_hostname)
          in coordinator_moving | map(attribute='steps') | flatten | map(attribute='host') | list }}

    - name: Restart an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: restart.yml
      when: upgrade_is_awaited

# Load balancers ask the agents which standbys may serve reads.
- name: Restart the other agents one at a time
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
      when: not upgrade_is_awaited
