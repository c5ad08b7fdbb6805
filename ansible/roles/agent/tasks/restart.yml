---
- name: Find out whether the agent was replaced
  ansible.builtin.import_tasks: replaced.yml

- name: Request its restart
  ansible.builtin.debug:
    msg: The agent runs a binary that was replaced.
  when: agent_is_replaced
  changed_when: true
  notify: Restart pgleap agent

# The restart returns once the unit reports that it is ready. The agent reattaches to running jobs.
- name: Restart the agent
  ansible.builtin.meta: flush_handlers
