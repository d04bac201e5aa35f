FROM python:3.13-slim
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt
# A new volume gets the owner of its directory.
RUN mkdir /data /dumps && chown nobody /data /dumps
COPY . .
USER nobody
EXPOSE 8000
CMD ["gunicorn", "app:app", "--bind=:8000", "--threads=4", "--access-logfile=-"]
