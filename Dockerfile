# See docs/containers.md. packaging/release.sh puts a directory with the same files in the place of the first stage.
ARG GO_IMAGE=docker.io/library/golang:1.27

FROM ${GO_IMAGE} AS build
WORKDIR /src
COPY . .
RUN GOTOOLCHAIN=auto CGO_ENABLED=0 go build -trimpath -ldflags='-s -w' -o /out/gatemesh . && mkdir -m 700 /out/data && install -D -m 644 -t /out/doc LICENSE

FROM scratch
# For ACME, OpenID Connect and webhooks.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /out/gatemesh /usr/local/bin/gatemesh
COPY --from=build /out/doc /usr/share/doc/gatemesh
COPY --from=build --chown=65532:65532 /out/data /data
ENV PATH=/usr/local/bin GATEMESH_DATA=/data GATEMESH_SUPERVISED=true container=oci
USER 65532:65532
VOLUME /data
EXPOSE 51820/udp 51820/tcp 7946/tcp 7946/udp 7443/tcp
HEALTHCHECK --interval=15s --timeout=10s --start-period=60s CMD ["gatemesh", "gateway", "healthcheck"]
ENTRYPOINT ["gatemesh"]
CMD ["up"]
