# Runs trilogue on your own machines with `ray up`. See docs/operate/ray.md.
cluster_name: trilogue

provider:
  type: local # existing machines with persistent disks. In a cloud, give each node a disk that outlives it
  head_ip: 10.0.0.1 # also in `head_start_ray_commands`
  worker_ips: [10.0.0.2, 10.0.0.3]
auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

file_mounts:
  ~/trilogue-dist: dist # from `pip wheel --no-deps -w dist .`
  ~/trilogue-deploy: deploy
  ~/.ray/auth_token: ~/.ray/auth_token # from `ray get-auth-token --generate`
setup_commands:
  - test -x ~/trilogue/bin/python || python3.14 -m venv ~/trilogue
  - ~/trilogue/bin/pip install --force-reinstall --no-deps ~/trilogue-dist/trilogue-0.10.0-py3-none-any.whl
  - ~/trilogue/bin/pip install ~/trilogue-dist/trilogue-0.10.0-py3-none-any.whl "ray[default]==2.61.0"
  - >- # The services run as the SSH user, with whose key Ray's autoscaler sets up the other machines.
    for unit in trilogue-node.service trilogue-backup.service trilogue-backup.timer; do
    sed -e "s|^User=.*|User=$USER|" -e "s|=HOME=.*|=HOME=$HOME|" -e "s|/opt/trilogue|$HOME/trilogue|" ~/trilogue-deploy/$unit
    | sudo tee /etc/systemd/system/$unit; done

# Ray passes variables to these commands, which select its autoscaler and identify the node. The service needs them too.
head_start_ray_commands:
  - >- # HEAD is the `head_ip` above. `ray up` warns unless this command has the words "ray start".
    (env | grep -E '^RAY_(CLOUD_INSTANCE_|NODE_TYPE_NAME=|enable_autoscaler_v2=)'; echo HEAD=10.0.0.1;
    echo '# trilogue node passes these options to ray start.';
    echo OPTIONS=--autoscaling-config=$HOME/ray_bootstrap_config.yaml) | sudo tee /etc/default/trilogue-node
  - sudo systemctl enable --now trilogue-node
  - timeout 120 sh -c 'until (. ~/.ray/tls-$(hostname)/env && ~/trilogue/bin/ray health-check); do sleep 2; done'
worker_start_ray_commands:
  - (env | grep -E '^RAY_(CLOUD_INSTANCE_|NODE_TYPE_NAME=)'; echo HEAD=$RAY_HEAD_IP) | sudo tee /etc/default/trilogue-node
  - sudo systemctl enable --now trilogue-node
