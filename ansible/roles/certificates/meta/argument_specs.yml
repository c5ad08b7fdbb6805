---
argument_specs:
  main:
    short_description: Issues a certificate on the control host and copies it to this host
    description:
      - The role uses `pgleap pki` to create the CA on first use and to issue certificates. The CA and its key stay on the control host.
      - A certificate is renewed when it is older than `certificates_renew_after_days`.
      - Daemons reload a renewed certificate without a restart.
    options:
      certificates_role:
        description: Role of the certificate's holder.
        type: str
        required: true
        choices: [coordinator, agent, operator, viewer]
      certificates_name:
        description: Name in the certificate. For an agent, use the host name in the fleet file.
        type: str
        default: "{{ inventory_hostname }}"
      certificates_dest:
        description: Directory on the host for ca.crt, tls.crt and tls.key. If omitted, they stay on the control host.
        type: path
      certificates_owner:
        description: User on the host that reads the files; it must exist.
        type: str
      certificates_group:
        description: Group of the directory on the host.
        type: str
        default: root
      certificates_dir:
        description: Directory on the control host for the CA (`ca`) and the issued certificates (`issued`).
        type: path
        default: "{{ lookup('env', 'HOME') }}/.config/pgleap/fleet"
      certificates_command:
        description: The `pgleap` binary on the control host.
        type: str
        default: pgleap
      certificates_days:
        description: Validity period of a certificate, in days.
        type: int
        default: 365
      certificates_renew_after_days:
        description: Age in days at which a certificate is renewed.
        type: int
        default: 270
