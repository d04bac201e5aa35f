ARG IMAGE=busybox
FROM ${IMAGE}
ARG THEME
RUN echo "$THEME" > /theme
