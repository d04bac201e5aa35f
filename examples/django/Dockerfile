FROM python:3.13-slim
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt
COPY . .
RUN python manage.py collectstatic --noinput
USER nobody
EXPOSE 8000
CMD ["gunicorn", "shop.wsgi", "--bind=:8000", "--workers=2", "--access-logfile=-"]
