---
# They come from a member, and become paths and arguments on the control host.
- name: Refuse invalid names
  ansible.builtin.fail:
    msg: prepare_context and the name of the cluster may have only letters, digits, - and _.
  when: "[prepare_names.cluster, prepare_names.context] | reject('match', '[A-Za-z0-9][A-Za-z0-9_-]*$') | list | length > 0"

- name: Refuse invalid hosts
  ansible.builtin.fail:
    msg: prepare_balancers must be host names, separated by commas.
  when: "prepare_names.balancers | default([]) | reject('match', '[A-Za-z0-9][A-Za-z0-9_.:-]*$') | list | length > 0"
