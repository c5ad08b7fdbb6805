---
- name: Install the new package without restarting the agent
  ansible.builtin.import_tasks: package.yml
  vars:
    agent_package_state: latest

# The restart returns once the unit reports that it is ready. The agent reattaches to running jobs.
- name: Restart the agent if the package changed
  ansible.builtin.meta: flush_handlers
