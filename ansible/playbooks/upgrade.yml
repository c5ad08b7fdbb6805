---
# Safe while operations are running. Daemons of different releases do not work together, and follow no failover, so
# all packages are installed first. If a host fails, run the playbook again to continue.
- name: Find the daemons that the playbook prepare has installed
  hosts: "{{ prepare_members | default('all') }}"
  become: true
  any_errors_fatal: true
  gather_facts: false
  tasks:
    - name: Look for the groups of a fleet
      ansible.builtin.set_fact:
        upgrade_lacks_groups: "{{ 'pgleap_agents' not in groups and 'pgleap_coordinators' not in groups }}"

    - name: Use the members instead of a fleet's inventory
      when: upgrade_lacks_groups | bool
      block:
        - name: Gather the facts
          ansible.builtin.setup:
            gather_subset: [min]

        - name: Assign a member
          ansible.builtin.include_role:
            name: pgleap.pgleap.prepare
            tasks_from: inventory.yml

- name: Check that the update can begin
  hosts: pgleap_coordinators:pgleap_agents
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - &refuse_switchover
      name: Refuse during a switchover
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: refuse_switchover.yml

    - name: Refuse to update a part of an operation
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: refuse_part.yml
      when: coordinator_operation_hosts | length > 0

    - name: Select the hosts of operations
      ansible.builtin.group_by:
        key: pgleap_in_operation_{{ agent_host | default(inventory_hostname) in coordinator_operation_hosts }}
      changed_when: false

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

# Timers restart them, so that neither the number of hosts nor the loss of one, or of the control host, prolongs the
# time in which releases are mixed.
- name: Restart the coordinators and the agents of operations at one moment
  hosts: pgleap_coordinators:pgleap_in_operation_True
  become: true
  gather_facts: false
  tasks:
    - name: Note the time
      ansible.builtin.set_fact:
        upgrade_began: "{{ now().timestamp() }}"
      run_once: true # noqa: run-once[task]

    - name: Find out whether the coordinator was replaced
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: replaced.yml
      when: "'pgleap_coordinators' in group_names"

    - name: Find out whether the agent was replaced
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: replaced.yml
      when: "'pgleap_agents' in group_names"

    - *refuse_switchover

    # The tasks above have visited each host at least twice, and the timers need one visit.
    - name: Choose the moment
      ansible.builtin.set_fact:
        upgrade_moment: "{{ 2 * now().timestamp() - upgrade_began | float }}"
      run_once: true # noqa: run-once[task]

    - name: Start the timer
      ansible.builtin.command:
        argv: >-
          {{ ['systemd-run', '--quiet', '--collect', '--unit=pgleap-restart', '--timer-property=AccuracySec=10ms',
          '--on-active=%dms' % ([1000 * (upgrade_moment | float - now().timestamp()), 1] | max),
          'systemctl', 'restart'] + upgrade_units }}
      vars:
        upgrade_units: >-
          {{ (['pgleap-coordinator.service'] if coordinator_is_replaced | default(false) else [])
          + (['pgleap-postgres.socket', 'pgleap-agent.service'] if agent_is_replaced | default(false) else []) }}
      changed_when: true
      when: upgrade_units | length > 0

    - name: Wait for the restart # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [systemctl, list-units, --no-legend, pgleap-restart.timer, pgleap-restart.service]
      register: upgrade_timer
      changed_when: false
      check_mode: false
      until: upgrade_timer.stdout | default('') | length == 0
      retries: 600
      delay: 1

- name: Restart the other agents
  hosts: pgleap_agents
  become: true
  gather_facts: false
  tasks:
    - name: Restart an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
        tasks_from: restart.yml

- name: Make sure that the coordinators run the new binary
  hosts: pgleap_coordinators
  become: true
  gather_facts: false
  tasks:
    - name: Restart a coordinator whose timer has failed
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator
        tasks_from: restart.yml
