# trilogue on Ray's official image, for KubeRay. From the checkout: docker build -f deploy/Dockerfile -t trilogue:0.10.0 .
FROM rayproject/ray:2.61.0-py314

COPY --chown=ray:users pyproject.toml README.md LICENSE /tmp/trilogue/
COPY --chown=ray:users root /tmp/trilogue/root
COPY --chown=ray:users wire /tmp/trilogue/wire
COPY --chown=ray:users actors /tmp/trilogue/actors
COPY --chown=ray:users values /tmp/trilogue/values
COPY --chown=ray:users commits /tmp/trilogue/commits
COPY --chown=ray:users client /tmp/trilogue/client
COPY --chown=ray:users data_tools /tmp/trilogue/data_tools
COPY --chown=ray:users cluster /tmp/trilogue/cluster
COPY --chown=ray:users durable /tmp/trilogue/durable
COPY --chown=ray:users gateway /tmp/trilogue/gateway
COPY --chown=ray:users cli /tmp/trilogue/cli
COPY --chown=ray:users testing /tmp/trilogue/testing
COPY --chown=ray:users bench /tmp/trilogue/bench

# All nodes of a cluster need the same Ray version, so pip must keep the image's Ray or fail.
RUN cd /tmp/trilogue && pip install --no-cache-dir ".[http]" "ray==2.61.0"

# Your code: a folder with app.py, and optionally requirements.txt.
ARG APP=deploy/app
COPY --chown=ray:users ${APP} /home/ray/app
WORKDIR /home/ray/app
RUN [ ! -e requirements.txt ] || pip install --no-cache-dir -r requirements.txt "ray==2.61.0"
