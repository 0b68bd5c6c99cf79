#!/bin/bash
# Writes image.tar (a new Django project under gunicorn, with this machine's Python), tls.crt and tls.key into the current directory.
# usage: django-image.sh PYTHON-OF-A-VENV HOST IMAGE
set -euo pipefail
python=$1 host=$2 image=$3

mkdir -p root/app root/tmp root/packages
"$python" -m django startproject shop root/app
cat >>root/app/shop/settings.py <<END
ALLOWED_HOSTS = ["$host"]
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = True
USE_I18N = USE_TZ = False
END
"$python" root/app/manage.py migrate >/dev/null
DJANGO_SUPERUSER_PASSWORD=correct-horse "$python" root/app/manage.py createsuperuser --no-input --username amy --email amy@example.com

location() {
    "$python" -c "import sysconfig; print(sysconfig.get_path('$1'))"
}
interpreter=$(realpath "$python")
library=$(location stdlib)
tar -C "$(location purelib)" -c --exclude='*.po' --exclude=pip --exclude=setuptools . | tar -C root/packages -x
{
    printf '%s\n' "$interpreter" "$library"
    { ldd "$interpreter" "$library"/lib-dynload/*.so || true; } | awk '/^\t/ { for (i = 1; i <= NF; i++) if ($i ~ /^\//) print $i }' | sort -u
} | tar -ch --hard-dereference --exclude={test,site-packages,'config-3*','*.opt-?.pyc',sitecustomize.py} -T - 2>/dev/null | tar -C root -x

tar -C root -cf layer.tar .
cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Entrypoint": ["$interpreter", "-m", "gunicorn", "--bind=:8000", "--timeout=120", "--preload", "shop.wsgi"], "WorkingDir": "/app", "Env": ["PYTHONPATH=/packages"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d ' ' -f 1)"]}}
END
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$image\"], \"Layers\": [\"layer.tar\"]}]" >manifest.json
tar -cf image.tar manifest.json config.json layer.tar

openssl req -x509 -newkey rsa:2048 -nodes -subj "/CN=$host" -addext "subjectAltName=DNS:$host" -keyout tls.key -out tls.crt
